"""Threads for users' classes and for models of Hugging Face: the same bits as one thread, or else one thread."""

from __future__ import annotations

import logging
import os
import signal
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support.every_strategy import SMALL_OTHERWISE, assembled
from support.pretrained import TwoClients, save_inputs, tiny_model, with_adapters
from support.scripted import interrupted
from support.threaded import all_threads_work, assert_same, run
from support.written_modules import EFFECTS, PURE, executed, random_source, source_of
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.randomness import has_drawn, seeded
from fedsim.core.tensors.thread_generator import can_have_own_generator, own_generator
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.torch_modules.side_effects import side_effect_of
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

BOTH = {"train", "forward"}


@pytest.fixture(autouse=True)
def helped(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    return all_threads_work(monkeypatch)


def net(*names: str) -> Any:
    return executed(source_of([(PURE | EFFECTS)[name] for name in names]))["Net"]


def short(pool: InlinePool, model: Any, rule: Any = None, **more: Any) -> fedsim.Run:
    return run(pool, model, FedAvg(rule or fedsim.LocalSGD(0.1, 7, steps=2)), **{"rounds": 2} | more)


def assert_threads_change_no_bit(model: Any, rule: Any = None, is_stated: bool = False, **more: Any) -> None:
    assert_same(*(short(InlinePool(threads=each, thread_safe=is_stated), model, rule, **more) for each in (1, 3)))


def test_a_thread_draws_the_numbers_of_the_global_generator() -> None:
    def numbers() -> list[torch.Tensor]:
        x = torch.rand(40)
        draws = [torch.poisson(x), torch.randint(9, (5,)), torch.randperm(9), x.multinomial(3), torch.normal(x, 1.0)]
        own = torch.rand(3, generator=torch.Generator().manual_seed(1))
        return [
            *draws,
            own,
            functional.dropout(x),
            functional.rrelu(-x, training=True),
            torch.distributions.Beta(x, x).sample(),
        ]

    assert can_have_own_generator()
    with seeded(5):
        expected = numbers()
    with seeded(0):
        with own_generator(5):
            assert not has_drawn(5, torch.device("cpu"))
            assert all(map(torch.equal, numbers(), expected))
            assert has_drawn(5, torch.device("cpu"))
        assert not has_drawn(0, torch.device("cpu"))


@pytest.mark.parametrize("seed", range(24))
def test_random_classes_use_threads_with_the_same_bits(seed: int, helped: set[str]) -> None:
    assert_threads_change_no_bit(executed(random_source(seed))["Net"])
    assert helped == BOTH


@pytest.mark.parametrize(("seed", "effect"), list(enumerate(EFFECTS)))
def test_random_classes_with_an_effect_stay_on_one_thread(seed: int, effect: str, helped: set[str]) -> None:
    short(InlinePool(threads=3), executed(random_source(seed, effect))["Net"], rounds=1)
    assert not helped


@pytest.mark.parametrize(
    "more",
    [
        {"problem": {"private": "head", "client_test": 0.3}},
        {"problem": {"buffers": "local", "client_test": 0.3}},
        {"problem": {"micro_batch": 4, "precision": "bfloat16"}},
        {"problem": {"loss": lambda outputs, y: functional.cross_entropy(outputs + torch.rand(3), y)}},
        {"rule": fedsim.local_rules.SAM(steps=2)},
    ],
)
def test_settings_change_no_bit_in_threads(more: dict[str, Any], helped: set[str]) -> None:
    assert_threads_change_no_bit(net("residual", "dropout"), **more)
    assert "train" in helped


def test_privacy_asynchrony_and_a_resume_change_no_bit(helped: set[str], tmp_path: Path) -> None:
    for model in (net("norms"), net("norms", "dropout")):  # by vmap, and example by example
        assert_threads_change_no_bit(model, privacy=ExampleNoise())
    assert helped == BOTH
    model, pools = net("residual", "lstm"), iter([InlinePool(threads=each) for each in (3, 2, 1)])

    def buffered(**more: Any) -> fedsim.Run:
        return run(next(pools), model, FedBuff(buffer_size=2), **more)

    assert_same(interrupted(buffered, tmp_path, lambda sim: sim.round == 2), buffered())


@pytest.mark.parametrize("name", ["fedlc", "moon", "heterofl"])
def test_rules_of_fedsim_with_their_own_loss_use_threads(name: str, helped: set[str], tmp_path: Path) -> None:
    settings = ["data=digits", "clients=10", "cohort=5", "rounds=2", *SMALL_OTHERWISE.get(name, ())]
    assert_same(*(assembled(name, *settings, f"pool.threads={n}", out=tmp_path / str(n)).run() for n in (1, 3)))
    assert "train" in helped


class Images(torch.utils.data.Dataset):
    def __init__(self, broken_after: int = 10**9) -> None:
        self.x, self.left = torch.randn(60, 1, 8, 8, generator=torch.Generator().manual_seed(0)), broken_after

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, at: int) -> tuple[torch.Tensor, int]:
        assert threading.current_thread() is threading.main_thread()
        if self.left <= 0:
            raise OSError("the disk is gone")
        return self.x[at] * np.random.rand() + torch.rand(()), at % 3


def lazy(threads: int, images: Images, model: Any = None, **more: Any) -> fedsim.Run:
    data = fedsim.Dataset.from_examples(images, images)
    problem = fedsim.Classification(data, model or net("residual", "dropout"), Iid())
    pool, stop = InlinePool(threads=threads), fedsim.Stop(rounds=2)
    return fedsim.simulate(FedAvg(), problem, pool=pool, stop=stop, clients=4, cohort=4, **more)


def test_the_calling_thread_reads_lazy_examples_for_the_others(helped: set[str]) -> None:
    assert_same(lazy(1, Images()), lazy(3, Images()))
    assert helped == BOTH


@pytest.mark.parametrize("is_reentrant", [False, True])
@pytest.mark.parametrize("is_used", [False, True])
def test_checkpoints_never_reset_the_generator_while_examples_are_read(
    is_reentrant: bool, is_used: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = f"x = checkpoint(self.a, x, use_reentrant={is_reentrant}) if self.is_used else self.a(x)"
    model = executed(source_of([(f"self.a, self.is_used = nn.Linear(8, 8), {is_used}", line)]))["Net"]
    resetting, training, reset, batch = set(), [], torch.set_rng_state, Supervised._batch
    monkeypatch.setattr(torch, "set_rng_state", lambda state: [resetting.add(threading.get_ident()), reset(state)])
    monkeypatch.setattr(Supervised, "_batch", lambda *given: training.append(threading.get_ident()) or batch(*given))
    assert_same(lazy(1, Images(), model), lazy(3, Images(), model))
    assert resetting <= {threading.get_ident()}
    assert (training[-1] == threading.get_ident()) == is_used


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_dropout_in_a_checkpoint_changes_no_bit(is_reentrant: bool, helped: set[str]) -> None:
    line = f"x = checkpoint(self.a, x, use_reentrant={is_reentrant})"
    assert_threads_change_no_bit(executed(source_of([("self.a = nn.Dropout()", line)]))["Net"])
    assert "train" in helped


def test_kept_features_are_shared(helped: set[str], caplog: Any) -> None:
    def model() -> nn.Module:
        module = net("frozen", "frozen", "concatenation", "dropout")()
        module.first.requires_grad_(False)
        return module

    with caplog.at_level(logging.INFO, "fedsim"):
        assert_threads_change_no_bit(model)
    assert "from kept features" in caplog.text
    assert helped == BOTH


@pytest.mark.parametrize("change", ["setting", "buffer", "mode", "hook"])
def test_a_change_of_the_module_between_rounds_reaches_all_threads(change: str) -> None:
    def changed_run(threads: int) -> fedsim.Run:
        torch.manual_seed(0)
        module = net("dropout", "positions")()
        dropout, positions = module.blocks

        class Changing(FedAvg):
            def aggregate(self, *given: Any) -> Any:
                if change == "setting":
                    dropout.a[0].p /= 2
                elif change == "buffer":
                    positions.gain.data.mul_(0.5)
                elif change == "mode":
                    dropout.eval()
                else:
                    dropout.register_forward_hook(lambda _, __, x: x * 0.5)
                return super().aggregate(*given)

        return run(InlinePool(threads=threads), lambda: module, Changing(fedsim.LocalSGD(steps=1)), rounds=2)

    assert_same(changed_run(1), changed_run(2))


# ---- the user's statement ------------------------------------------------------------------------


class Shaken(fedsim.LocalSGD):
    """Draws numbers, and makes a second pass with the masks of the first."""

    def client_loss(self, module: Any, batch: Any, client: Any) -> torch.Tensor:
        loss = client.current.loss * (1 + torch.rand(()))
        return loss + (client.current.features("blocks.0") - client.downloaded.features("blocks.0")).square().mean()


class Noisy(fedsim.LocalSGD):
    def direction(self, ctx: fedsim.Context, x: torch.Tensor, batch: Any) -> torch.Tensor:
        return ctx.grad(x, batch) + 0.01 * torch.randn_like(x)


def linear() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 3))


@pytest.mark.parametrize(
    ("model", "rule"),
    [(net("hook", "kept output", "lstm"), None), (net("dropout"), Shaken(steps=2)), (linear, Noisy())],
)
def test_code_that_is_stated_to_be_safe_uses_threads(model: Any, rule: Any, helped: set[str]) -> None:
    one = short(InlinePool(threads=3), model, rule)
    assert "train" not in helped
    assert_same(one, short(InlinePool(threads=3, thread_safe=True), model, rule))
    assert helped == BOTH


class Recomputed(nn.Dropout):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return checkpoint(super().forward, x, use_reentrant=False)


class Sampling(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * (1 + 1e-5 * torch.rand(()))  # also in evaluation


@pytest.mark.parametrize(
    ("model", "warning"),
    [
        (net("numpy's generator"), "NumPy or Python"),
        (lambda: nn.Sequential(linear(), Recomputed()), "checkpoints with dropout"),
        (lambda: nn.Sequential(linear(), Sampling()), ""),
    ],
)
def test_draws_that_threads_cannot_repeat_change_no_bit(model: Any, warning: str, caplog: Any) -> None:
    shown_texts().clear()
    with caplog.at_level(logging.WARNING, "fedsim"):
        assert_threads_change_no_bit(model, is_stated=True)
    assert warning in caplog.text


def test_the_statement_is_checked(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="thread_safe=maybe"):
        InlinePool(thread_safe="maybe")
    assert assembled("fedavg", "data=digits", "pool.thread_safe=true", out=tmp_path).pool.thread_safe


# ---- errors, signals and memory ------------------------------------------------------------------


def test_an_error_in_a_thread_is_reported_as_without_threads(helped: set[str], monkeypatch: pytest.MonkeyPatch) -> None:
    def message(start: Any) -> str:
        with pytest.raises(SimulationError) as caught:
            start()
        assert not [each for each in threading.enumerate() if each.name.startswith("fedsim")]
        return str(caught.value)

    model = executed(source_of([("", "assert not self.training or len(x) != 7, 'a bad batch'")]))["Net"]
    one, three = (message(lambda n=n: short(InlinePool(threads=n), model)) for n in (1, 3))
    assert one == three
    assert "a bad batch" in three
    assert helped == BOTH

    images, submit = Images(), InlinePool.submit
    monkeypatch.setattr(InlinePool, "submit", lambda *given: [setattr(images, "left", 0), submit(*given)])
    one, three = (message(lambda n=n: lazy(n, setattr(images, "left", 1) or images)) for n in (1, 3))
    assert one == three
    assert "the disk is gone" in three


@pytest.mark.parametrize("is_lazy", [False, True])
def test_ctrl_c_ends_threads_that_train(is_lazy: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    plain, once = Supervised._batch, threading.Lock()

    def pressing(*given: Any) -> Any:
        if threading.current_thread() is not threading.main_thread() and once.acquire(blocking=False):
            os.kill(os.getpid(), signal.SIGINT)
        return plain(*given)

    def press_again(dropped: Any) -> None:
        """Python drops a KeyboardInterrupt that is raised in a finalizer, and the run would go on for hours."""
        if dropped.exc_type is KeyboardInterrupt:
            once.release()

    monkeypatch.setattr("sys.unraisablehook", press_again)
    monkeypatch.setattr(Supervised, "_batch", pressing)
    monkeypatch.setattr(fedsim.LocalSGD, "local_steps", lambda _, clients, samples: np.full(len(clients), 10**6))
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - one call in either case
            if is_lazy:
                lazy(2, Images())
            else:
                short(InlinePool(threads=2), net("dropout"))
    finally:
        signal.signal(signal.SIGINT, before)
    assert not [each for each in threading.enumerate() if each.name.startswith("fedsim")]


def test_constant_tensors_count_against_the_free_memory(helped: set[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.core.process.threads.SMALL_BYTES", 0)
    monkeypatch.setattr("fedsim.core.process.threads.free_memory", lambda: 2e6)
    for table, expected in (("register_buffer", set()), ("register_parameter", BOTH)):  # frozen weights are shared
        made = f"self.{table}('a', nn.Parameter(torch.zeros(10**6), False))"
        short(InlinePool(threads=2), executed(source_of([(made, "x = x + self.a[:8]")]))["Net"], rounds=1)
        assert helped == expected


# ---- Hugging Face --------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["bert", "gpt2", "resnet"])
def test_models_of_hugging_face_use_threads(kind: str, helped: set[str], monkeypatch: pytest.MonkeyPatch) -> None:
    plain, pairs = Supervised._for_thread, []
    monkeypatch.setattr(Supervised, "_for_thread", lambda self: pairs.append((self, plain(self))) or pairs[-1][1])
    model = tiny_model(kind) if kind == "resnet" else with_adapters(tiny_model(kind), kind, lora_dropout=0.1)
    assert_same(*(TwoClients(kind).run(model, pool=InlinePool(threads=each)) for each in (1, 2)))
    assert helped == BOTH
    ((original, other),) = pairs  # one copy serves all rounds
    for one, copied in zip(
        gradients_of(original).flat.module.parameters(),
        gradients_of(other).flat.module.parameters(),
        strict=True,
    ):
        assert (one.data_ptr() == copied.data_ptr()) != one.requires_grad


def test_model_huggingface_uses_threads(helped: set[str], tmp_path: Path) -> None:
    folder = save_inputs(tmp_path)
    texts = ("data=table", f"data.path={folder / 'reviews.csv'}", "data.text=text", "data.label=label")
    images = ("data=npz", f"data.path={folder / 'images.npz'}")
    cases = [(*texts, f"model.name={folder / 'bert'}", "model.lora=2"), (*images, f"model.name={folder / 'resnet'}")]
    for at, case in enumerate(cases):
        helped.clear()
        settings = (*case, "model=huggingface", "partition=iid", "clients=3", "cohort=3", "rounds=2")
        runs = (assembled("fedavg", *settings, f"pool.threads={n}", out=tmp_path / f"{at}-{n}").run() for n in (1, 3))
        assert_same(*runs)
        assert "train" in helped


def test_altered_or_changing_models_of_hugging_face_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    import transformers as hf

    class Around(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.body, self.head = tiny_model("bert").bert, nn.Linear(8, 2)

        def forward(self, **inputs: Any) -> torch.Tensor:
            return self.head(self.body(**inputs).last_hidden_state[:, 0]) / self.body.config.hidden_size

    assert side_effect_of(Around()) == ""
    hooked, recomputing = tiny_model("bert"), tiny_model("bert")
    hooked.classifier.register_forward_hook(lambda *_: None)
    recomputing.gradient_checkpointing_enable()
    sizes = {
        "vocab_size": 9,
        "hidden_size": 8,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "intermediate_size": 8,
    }
    stretched = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}
    assert side_effect_of(hf.LlamaModel(hf.LlamaConfig(**sizes))) == ""
    changing = (
        hf.LlamaModel(hf.LlamaConfig(**sizes, rope_parameters=stretched)),
        hf.BigBirdModel(hf.BigBirdConfig(**sizes)),
    )
    reasons = [side_effect_of(each) for each in (hooked, recomputing, *changing)]
    assert all(map(str.__contains__, reasons, ("hook", "checkpointing", "longest text", "assigns an attribute")))
    monkeypatch.setattr(hf.models.bert.modeling_bert, "eager_attention_forward", lambda *_: None)
    assert "was replaced" in side_effect_of(Around())
