"""Models of Hugging Face: against a plain loop and against peft, by name, and in the folder that a run writes."""

from __future__ import annotations

import copy
import gc
import re
import shlex
import shutil
import threading
import weakref
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import numpy as np
import pytest
import torch
from support import hashes, interrupted, needs
from support.deployed import difference, simulated
from support.grids import deployed, grid_of
from support.pretrained import (
    TwoClients,
    largest_difference,
    reviews,
    save_inputs,
    tiny_model,
    with_adapters,
    without_dropout,
)

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.configuration.stored import reject_foreign_code
from fedsim.core.randomness import Draw
from fedsim.problems.huggingface import HuggingFace
from fedsim.strategies.lora import LoRA

pytestmark = [needs("transformers"), needs("peft")]

TEXTS = "data=table data.path=reviews.csv data.text=text data.client=film partition=natural model=huggingface"
BY_NAME = {
    "bert": f"{TEXTS} model.name=bert",
    "gpt2": f"{TEXTS} model.name=gpt2 problem.targets=sequence",
    "gpt2 for classes": f"{TEXTS} model.name=gpt2",
    "resnet": "data=npz data.path=images.npz partition=iid model=huggingface model.name=resnet",
}
SHORT = "clients=3 cohort=2 rounds=2 local.steps=2"


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    return save_inputs(tmp_path_factory.mktemp("pretrained"))


@pytest.fixture(autouse=True)
def folder(inputs, tmp_path, monkeypatch):
    shutil.copytree(inputs, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def last_of_each(words):
    """The words of a command, without the settings that later ones replace."""
    return list({word.partition("=")[0]: word for word in shlex.split(words)}.values())


def assembled(kind, settings="", out="run"):
    return Assembly(*compose_run(last_of_each(f"{BY_NAME[kind]} {SHORT} {settings} out={out}"), Path.cwd()))


@pytest.mark.parametrize("kind", ["bert", "gpt2", "resnet"])
def test_an_unwrapped_model_trains_as_in_a_plain_loop(kind):
    model, clients = without_dropout(tiny_model(kind)), TwoClients(kind)
    model = model if kind == "resnet" else with_adapters(model, kind)
    run = clients.run(model, out="run")
    assert largest_difference(run, clients.loop(model)) < 1e-5 < 1e-3 < largest_difference(run, model)
    frozen = {name for name, each in model.named_parameters(remove_duplicate=False) if not each.requires_grad}
    assert fedsim.load("run").model.keys() == model.state_dict().keys() - frozen
    assert "transformers" in run.manifest["versions"]
    assert ("frozen_sha256" in run.manifest) == ("peft" in run.manifest["versions"]) == bool(frozen)
    assert not any("transformers" in name for name in run.manifest["own_code"])


def test_adapters_around_a_loaded_model_train_with_its_dropout():
    clients, model = TwoClients("bert"), with_adapters(tiny_model("bert"), "bert")
    as_loaded = hashes(clients.run(model))
    assert as_loaded == hashes(clients.run(model.train())) != hashes(clients.run(without_dropout(model)))


@pytest.mark.parametrize(
    ("kind", "settings", "trained"),
    [
        ("bert", "model.lora=2 strategy=fedbuff", "query.lora_|value.lora_|classifier"),
        ("bert", "model.train=head", "classifier"),
        ("bert", "strategy=flora strategy.layers=[key]", "key|classifier"),
        ("gpt2", "model.lora=2 model.layers=[mlp.c_fc]", "c_fc.lora_"),
        ("gpt2", "", ""),
        ("gpt2 for classes", "model.lora=2", "c_attn.lora_|score"),
        ("resnet", "", ""),
        ("resnet", "model.lora=2", "convolution.lora_|classifier"),
        ("resnet", "strategy=fedex_lora", "convolution|classifier"),
        ("gpt2", "strategy=hlora", "c_attn"),
    ],
)
def test_the_written_folder_has_the_trained_model(kind, settings, trained):
    import peft
    import transformers as hf

    assembly = assembled(kind, settings)
    run, problem = assembly.run(), assembly.problem
    assert all(re.search(trained, name) for name in problem.layout.names)
    assert all(any(re.search(part, name) for name in problem.layout.names) for part in trained.split("|"))
    assert run.metrics.loss.iloc[0] != run.metrics.loss.iloc[-1]
    auto = {"gpt2": hf.AutoModelForCausalLM, "resnet": hf.AutoModelForImageClassification}
    auto = auto.get(kind, hf.AutoModelForSequenceClassification)
    if "model.lora" in settings:
        options = {"num_labels": 3, "ignore_mismatched_sizes": True} if kind == "resnet" else {}
        loaded = peft.PeftModel.from_pretrained(auto.from_pretrained(kind.split()[0], **options), "run/pretrained")
    else:
        loaded = auto.from_pretrained("run/pretrained")
        assert kind != "bert" or loaded.config.id2label == {0: "fresh", 1: "rotten"}
    # The test loss again, from single examples without padding.
    with torch.no_grad():
        if kind == "resnet":
            losses = [(loaded(problem.test_x.expand(-1, 3, -1, -1), labels=problem.test_y).loss, 1)]
        else:
            words, losses = hf.AutoTokenizer.from_pretrained("run/pretrained"), []
            for row in reviews().iloc[problem.test_x.rows].itertuples():
                ids = words(row.text + ("[END]" if kind == "gpt2" else ""), return_tensors="pt").input_ids
                labels = ids if kind == "gpt2" else torch.tensor([int(row.label == "rotten")])
                losses.append((loaded(input_ids=ids, labels=labels).loss, ids.shape[1] - 1 if kind == "gpt2" else 1))
    mean = sum(float(loss) * count for loss, count in losses) / sum(count for _, count in losses)
    assert run.metrics.loss.iloc[-1] == pytest.approx(mean, rel=1e-5)
    fedsim.runs.storage.directory.check_free(Path("run"), overwrite=True)  # all files count as the run's


@pytest.mark.parametrize(("kind", "settings"), [("bert", "model.lora=2"), ("gpt2", "strategy=fedit"), ("resnet", "")])
def test_a_resumed_run_has_the_same_hashes(kind, settings, tmp_path):
    def run(out, **more):
        return assembled(kind, settings, out).run(**more)

    assert hashes(interrupted(run, tmp_path / "stopped", lambda sim: sim.version == 1)) == hashes(run("whole"))


def test_a_run_continues_from_adapters_only_with_their_own_model():
    first = assembled("bert", "model.lora=2").run()
    settings = "model.lora=2 seed=1 initial=run/model.safetensors"
    assert assembled("bert", settings, "second").run().metrics.loss.iloc[0] == first.metrics.loss.iloc[-1]
    other = tiny_model("bert").bert
    other.embeddings.word_embeddings.weight.data += 1
    other.save_pretrained("bert")
    with pytest.raises(fedsim.ConfigError, match="was trained with other frozen weights"):
        assembled("bert", settings, "third").run()


def test_images_are_standardised_as_in_the_training_of_the_model():
    Path("resnet/preprocessor_config.json").write_text('{"image_mean": [0.4, 0.5, 0.6], "image_std": [0.2, 0.2, 0.2]}')
    pixels = torch.from_numpy(np.load("images.npz")["x_test"])[:, None] / 255
    for settings, expected in (("", (pixels - 0.5) / 0.2), ("data.mean=0.1 data.std=0.5", (pixels - 0.1) / 0.5)):
        assembly = assembled("resnet", settings)
        assembly.prepare()
        assert torch.allclose(assembly.problem.test_x, expected, atol=1e-5)


def test_a_deployment_trains_the_model_of_its_simulation(tmp_path):
    grid = grid_of(tmp_path, "problem=classification", *BY_NAME["bert"].split(), "model.lora=2", "local.steps=2")
    assert difference(deployed(grid).model, simulated(grid, (1.0, 1.0, 1.0)).model) <= 1e-6


@pytest.mark.parametrize("merge", ["naive", "frozen_a", "exact"])
@pytest.mark.parametrize(("kind", "layers"), [("bert", ["query", "value"]), ("gpt2", ["c_attn"])])
def test_a_round_of_a_lora_strategy_is_that_of_peft(kind, layers, merge):
    clients, model = TwoClients(kind), without_dropout(tiny_model(kind))
    made = []

    def strategy(local):
        head = ["classifier"] if kind == "bert" else []
        made.append(LoRA(local, merge, rank=2, alpha=4, layers=layers, head=head))
        return made[0]

    run, rule = clients.run(model, strategy, rounds=1), made[0].rule
    adapted = with_adapters(copy.deepcopy(model), kind, target_modules=layers, lora_alpha=4)
    parts = [(name, part) for name, part in adapted.named_modules() if hasattr(part, "lora_A")]
    for (_, part), (_, a) in zip(parts, rule.factors(rule.new_adapters(Draw(0)).float()), strict=True):
        part.lora_A.default.weight.data.copy_(a)
        part.lora_A.requires_grad_(merge != "frozen_a")
    if merge == "exact":  # the mean of the merged models
        states = []
        for client in (0, 1):
            local = copy.deepcopy(adapted)
            local.load_state_dict(clients.train(adapted, client))
            states.append(local.merge_and_unload().state_dict())
        expected = copy.deepcopy(model)
        expected.load_state_dict({name: (each + states[1][name]) / 2 for name, each in states[0].items()})
    else:
        trained = clients.loop(adapted, rounds=1)
        assert largest_difference(clients.run(adapted, partial(LoRA, merge=merge), rounds=1), trained) < 1e-5
        expected = trained.merge_and_unload()
    assert largest_difference(run, expected) < 1e-5 < 1e-3 < largest_difference(run, model)


@pytest.mark.parametrize(
    ("settings", "rate"),
    [
        ("", 0.01),
        ("model.lora=2", 0.003),
        ("model.lora=2 strategy=scaffold_m", 0.1),
        ("optimizer=adamw", 5e-5),
        ("strategy=fedit optimizer=adam", 0.001),
    ],
)
def test_the_default_rate_suits_what_is_trained(settings, rate):
    assert assembled("bert", settings).strategy.jobs["train"].lr == rate
    own_rate = assembled("bert", f"{settings} local.lr=0.007").strategy.jobs["train"]
    assert own_rate.lr == 0.007
    assert own_rate.uses_sgd == ("optimizer" not in settings)


@pytest.mark.parametrize(
    ("strategy", "of_model", "of_strategy"),
    [
        ("flora", "model.lora=2", "strategy.rank=2 strategy.alpha=4"),
        (
            "fedex_lora",
            "model.lora=3 model.alpha=5 model.layers=[key]",
            "strategy.rank=3 strategy.alpha=5 strategy.layers=[key]",
        ),
        ("hlora", "model.lora=8 model.alpha=2", "strategy.alpha=2"),
        ("fedit", "model.lora=2 strategy.ranks=[1,4]", "strategy.ranks=[1,4] strategy.alpha=4"),
    ],
)
def test_methods_that_merge_adapters_take_the_rank_of_the_model(strategy, of_model, of_strategy):
    first = assembled("bert", f"strategy={strategy} {of_model}", out="first").run()
    assert hashes(first) == hashes(assembled("bert", f"strategy={strategy} {of_strategy}").run())


def test_a_language_model_trains_without_a_warning_of_transformers(monkeypatch):
    warnings = []
    monkeypatch.setattr("transformers.modeling_utils.logger.warning_once", warnings.append)
    assembled("gpt2", "model.lora=2 rounds=1").run()
    assert warnings == []


def test_the_model_of_a_finished_run_is_freed_at_once_or_by_loading_a_large_one(monkeypatch):
    build, weights = HuggingFace.build, []

    def recorded(self, shape, outputs):
        module = build(self, shape, outputs)
        weights.append(weakref.ref(module.get_input_embeddings().weight))
        return module

    monkeypatch.setattr(HuggingFace, "build", recorded)
    gc.disable()
    try:
        assembled("bert", "model.lora=2 rounds=1", out="first").run()
        assert weights[0]() is None
        cycle = assembled("bert", "model.lora=2 rounds=1", out="second")
        cycle.itself = cycle
        cycle.run()
        del cycle
        assert weights[-1]() is not None
        monkeypatch.setattr("fedsim.problems.huggingface.LARGE_MODEL", 0)
        assembled("bert", "model.lora=2 rounds=1").run()
        assert all(each() is None for each in weights)
    finally:
        gc.enable()


def error_line(capfd, settings, kind="bert"):
    capfd.readouterr()
    assert main(last_of_each(f"run {BY_NAME[kind]} {SHORT} {settings} out=run")) == 2
    line, *others = capfd.readouterr().err.splitlines()
    assert not others, line
    assert not Path("run").exists()
    return line


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("model.name=./no/such/folder", "is no folder, and no model on the hub"),
        ("model.name=resnet", "model.name=resnet: has no tokenizer"),
        ("model.lora=2 model.layers=[quarry]", "matches no layer of bert; there are query, key, value, dense"),
        ("model.lora=2 model.train=head", "model.train=head: has no effect with model.lora"),
        ("model.lora=2 strategy=flora strategy.rank=3", "strategy.rank=3: differs from model.lora=2"),
        ("model.lora=2 strategy=fedit strategy.rank=3", "strategy.rank=3: has no effect"),
        ("model.size=8", "model.size=8: has no effect"),
        ("data.text=txt", "there is no column txt"),
        ("data.text=null", "name the column of the texts by data.text"),
    ],
)
def test_a_wrong_setting_gets_one_line(settings, message, capfd):
    assert message in error_line(capfd, settings)


def test_a_missing_extra_gets_one_line(capfd, monkeypatch):
    monkeypatch.setattr("fedsim.problems.pretrained.hub.find_spec", lambda _: None)
    assert error_line(capfd, "").endswith("needs the package transformers: pip install 'fedsim-ray[huggingface]'")


@pytest.mark.parametrize(("answers", "message"), [(True, "no model on the hub"), (False, "the hub cannot be reached")])
def test_an_unknown_model_and_a_lost_connection_get_one_line(answers, message, capfd, monkeypatch):
    class Hub(BaseHTTPRequestHandler):
        def do_HEAD(self):
            if answers:  # otherwise the connection is closed
                self.send_response(404)
                self.send_header("X-Error-Code", "RepoNotFound")
                self.end_headers()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        for name, value in {
            "ENDPOINT": url,
            "HUGGINGFACE_CO_URL_TEMPLATE": url + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HUB_OFFLINE": False,
        }.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{name}", value)
        monkeypatch.setattr("time.sleep", lambda _: None)  # between retries
        try:
            assert message in error_line(capfd, "model.name=someone/something")
        finally:
            server.shutdown()


def test_code_of_a_model_runs_only_if_it_is_trusted(capfd):
    Path("bert/config.json").write_text('{"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}')
    Path("bert/own.py").write_text("open('has_run', 'w')")
    assert "add model.trust_remote_code=true" in error_line(capfd, "")
    assert not Path("has_run").exists()
    reject_foreign_code(Path("run"), assembled("bert").config)
    with pytest.raises(fedsim.ConfigError, match=r"model\.trust_remote_code runs the code of bert.*--trust"):
        reject_foreign_code(Path("run"), assembled("bert", "model.trust_remote_code=true").config)


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_ray_gives_the_same_hashes():
    on_ray = assembled("gpt2", "model.lora=2 pool=ray pool.workers=1", "on_ray").run()
    assert hashes(on_ray) == hashes(assembled("gpt2", "model.lora=2").run())


@pytest.mark.external
def test_a_real_model_loads_by_name_and_trains_as_in_a_plain_loop():
    import transformers as hf

    name = "sentence-transformers/all-MiniLM-L6-v2"
    assembly = assembled("bert", f"model.name={name} model.lora=8")
    try:
        run = assembly.run()
    except fedsim.ConfigError as error:
        if "hub" not in str(error):
            raise
        pytest.skip(str(error))
    assert Path("run/model.safetensors").stat().st_size < 10**6  # of 91 MB
    assert run.metrics.loss.iloc[0] != run.metrics.loss.iloc[-1]
    model = without_dropout(assembly.problem.module_at(assembly.problem.initial()))
    clients = TwoClients("bert", hf.AutoTokenizer.from_pretrained(name))
    assert largest_difference(clients.run(model), clients.loop(model)) < 1e-5
