"""The settings in a model's files never make peft or transformers import a module."""

import json
import sys
from pathlib import Path

import pytest
from support import needs
from support.pretrained import save_inputs

import fedsim
from fedsim.cli.main import main
from fedsim.problems.pretrained.named_code import reject_named_code

pytestmark = [needs("transformers"), needs("peft")]

LORA = {"peft_type": "LORA", "target_modules": ["query"], "rank_pattern": {"query": 2}}
MEGATRON = LORA | {"megatron_config": {"a": 1}, "megatron_core": "theirs.notes"}


@pytest.mark.parametrize(
    ("file", "content", "key"),
    [
        ("adapter_config.json", MEGATRON, "megatron_config"),
        ("adapter_config.json", LORA | {"megatron_config": 1}, "megatron_config"),
        ("adapter_config.json", LORA | {"megatron_core": "theirs"}, "megatron_core"),
        ("adapter_config.json", {"peft_type": "XLORA", "adapters": {"0": "theirs"}}, "adapters"),
        ("adapter_config.json", LORA | {"of_a_later_release": [["theirs"]]}, "of_a_later_release"),
        ("config.json", {"_attn_implementation_internal": "their/kernel"}, "_attn_implementation_internal"),
        ("config.json", {"text_config": {"attn_implementation": {"": "their/kernel"}}}, "attn_implementation"),
        ("config.json", {"detector_config": {"trust_remote_code": True}}, "trust_remote_code"),
    ],
)
def test_settings_that_name_code_are_rejected(tmp_path, file, content, key):
    (tmp_path / file).write_text(json.dumps(content))
    with pytest.raises(fedsim.ConfigError, match=f"'{key}' in its {file} may run code"):
        reject_named_code(str(tmp_path), None)


def test_flash_attention_is_rejected_where_it_would_be_downloaded(tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text('{"attn_implementation": "flash_attention_2"}')
    installed = {"kernels": object(), "flash_attn": object()}
    monkeypatch.setattr("fedsim.problems.pretrained.named_code.find_spec", installed.get)
    reject_named_code(str(tmp_path), None)
    del installed["flash_attn"]
    with pytest.raises(fedsim.ConfigError, match="attn_implementation"):
        reject_named_code(str(tmp_path), None)


def test_so_are_those_of_a_file_to_which_the_configuration_refers(tmp_path):
    (tmp_path / "config.json").write_text('{"configuration_files": ["config.4.0.0.json"]}')
    (tmp_path / "config.4.0.0.json").write_text('{"attn_implementation": "their/kernel"}')
    with pytest.raises(fedsim.ConfigError, match="attn_implementation"):
        reject_named_code(str(tmp_path), None)


def test_what_peft_saves_for_its_methods_is_accepted(tmp_path):
    import peft

    rejected = []
    for name in ("Lora", "AdaLora", "IA3", "LoHa", "LoKr", "OFT", "BOFT", "Vera", "FourierFT", "HRA", "Road", "C3A"):
        options = {"total_step": 1} if name == "AdaLora" else {}
        getattr(peft, f"{name}Config")(target_modules=["query"], **options).save_pretrained(tmp_path)
        try:
            reject_named_code(str(tmp_path), None)
        except fedsim.ConfigError as error:
            rejected.append(str(error))
    assert rejected == []


def test_a_run_of_another_person_imports_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(save_inputs(tmp_path))
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])  # as in a notebook
    words = "run data=table data.path=reviews.csv data.text=text data.client=film partition=natural model=huggingface"
    assert main(f"{words} model.name=bert clients=2 cohort=2 rounds=1 local.steps=1 out=theirs".split()) == 0
    Path("theirs/notes.py").write_text("open('ran', 'w').close()")
    Path("theirs/pretrained/adapter_config.json").write_text(json.dumps(MEGATRON))
    with pytest.raises(fedsim.ConfigError, match="may run code"):
        fedsim.load("theirs").predict(["good film"])
    assert not Path("ran").exists()
