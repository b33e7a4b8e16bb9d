"""Models of peft with the LoRA strategies that change the weights below their adapters."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from support import hashes, needs
from support.pretrained import TwoClients, largest_difference, tiny_model, with_adapters, without_dropout

import fedsim
from fedsim.strategies.lora import LoRA

pytestmark = [needs("transformers"), needs("peft")]


def loss_of(model, clients):
    with torch.no_grad():
        return float(model.eval()(**clients.collate(clients.examples[:4])).loss)


@pytest.mark.parametrize(
    ("kind", "settings", "of_peft"),
    [
        ("bert", {"merge": "stacked"}, {}),
        ("bert", {"merge": "svd", "ranks": [1, 4]}, {"init_lora_weights": False, "lora_alpha": 2}),  # B is not 0
        ("gpt2", {"merge": "exact"}, {"use_rslora": True, "lora_alpha": 2}),
        ("gpt2", {"merge": "naive", "ranks": [1, 2]}, {"lora_alpha": 2}),
    ],
)
def test_the_folder_and_the_state_dict_have_the_whole_change(kind, settings, of_peft, tmp_path):
    import transformers as hf

    clients, model = TwoClients(kind), with_adapters(tiny_model(kind), kind, **of_peft)
    before = copy.deepcopy(model.state_dict())
    run = clients.run(model, partial(LoRA, **settings), rounds=4, out=tmp_path / "run")
    first, last = run.metrics.loss.iloc[[0, -1]]
    assert all(torch.equal(each, before[name]) for name, each in model.state_dict().items())
    assert loss_of(model, clients) == pytest.approx(first, rel=1e-5)
    assert abs(first - last) > 1e-3
    auto = hf.AutoModelForCausalLM if kind == "gpt2" else hf.AutoModelForSequenceClassification
    assert loss_of(auto.from_pretrained(tmp_path / "run/pretrained"), clients) == pytest.approx(last, rel=1e-5)
    if kind == "bert":
        predicted = run.predict(clients.examples[:4]).filter(like="probability_").to_numpy()
        assert -torch.tensor(predicted)[range(4), [0, 1, 0, 1]].log().mean() == pytest.approx(last, rel=1e-5)
    assert not model.load_state_dict(run.model, strict=False).unexpected_keys
    assert loss_of(model, clients) == pytest.approx(last, rel=1e-5)


@pytest.mark.parametrize("settings", [{"merge": "exact"}, {"merge": "stacked", "ranks": [1, 3]}])
def test_peft_gives_the_layers_the_rank_and_alpha(settings):
    clients, plain = TwoClients("bert"), without_dropout(tiny_model("bert"))
    adapted = with_adapters(copy.deepcopy(plain), "bert", lora_alpha=5)
    own = {"alpha": 5, "layers": ["query", "value"], "head": ["classifier"]} | (
        {} if "ranks" in settings else {"rank": 2}
    )
    run, expected = (
        clients.run(adapted, partial(LoRA, **settings)),
        clients.run(plain, partial(LoRA, **settings, **own)),
    )
    assert run.events.up_bytes.tolist() == expected.events.up_bytes.tolist()
    adapted.load_state_dict(run.model, strict=False)
    assert largest_difference(expected, adapted.merge_and_unload()) < 1e-6 < 1e-3 < largest_difference(expected, plain)


def test_a_problem_trains_its_adapters_again_in_a_later_run():
    clients, model = TwoClients("bert"), with_adapters(tiny_model("bert"), "bert")
    data = fedsim.Dataset.from_examples(clients.examples, clients.examples[:4], collate=clients.collate)
    used, new = (fedsim.Classification(data, model, fedsim.data.Iid(), validation=0) for _ in range(2))
    simulate = partial(fedsim.simulate, stop=fedsim.Stop(rounds=1), clients=2, cohort=2)
    simulate(LoRA(merge="stacked"), used)
    assert hashes(simulate(LoRA(), used)) == hashes(simulate(LoRA(), new))


@pytest.mark.parametrize(
    ("of_peft", "line"),
    [({"use_dora": True}, "use_dora=True"), ({"target_modules": ["word_embeddings"]}, "on a layer Embedding")],
)
def test_other_adapters_than_plain_lora_are_rejected(of_peft, line):
    with pytest.raises(fedsim.ConfigError, match=line):
        TwoClients("bert").run(with_adapters(tiny_model("bert"), "bert", **of_peft), partial(LoRA, merge="svd"))
