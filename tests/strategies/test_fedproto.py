"""FedProto against training alone and a plain loop, and other methods that upload no weights."""

from __future__ import annotations

import copy
import shutil
from dataclasses import dataclass

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.small_federation import (
    CLASSES,
    CLIENTS,
    FEATURES,
    THREE,
    Normed,
    descend,
    initial_modules,
    problem,
    simulate,
    small,
)
from torch import nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim import CheckpointSchedule, LocalSGD
from fedsim.communication.attacks import LabelFlip
from fedsim.core.messages.repeats import shown_texts
from fedsim.local_rules import Ditto
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedproto import FedProto
from fedsim.strategies.local import Local
from fedsim.strategies.moon import Moon


def own_models(strategy, made, rounds, out):
    run = simulate(strategy, made, rounds, out=out, checkpoint=CheckpointSchedule(own_models=True))
    return run, [load_file(out / f"own_models/{client}.safetensors") for client in range(CLIENTS)]


@pytest.mark.parametrize("models", [small, THREE])
def test_without_its_term_clients_train_alone(models, tmp_path):
    ours, kept = own_models(FedProto(proto_weight=0), problem(models), 3, tmp_path / "ours")
    alone, expected = own_models(Local(), problem(models), 3, tmp_path / "alone")
    torch.testing.assert_close(kept, expected, atol=1e-5, rtol=0)
    assert ours.metrics.accuracy.iloc[-1] == pytest.approx(alone.metrics.personal_accuracy.iloc[-1])


@pytest.mark.parametrize("weighting", ["samples", "uniform"])
def test_two_rounds_equal_a_plain_loop(weighting, tmp_path):
    made, strategy = problem(THREE), FedProto(LocalSGD(steps=2, batch_size=None), 3.0, weighting=weighting)
    run, kept = own_models(strategy, made, 2, tmp_path)
    initial, prototypes = initial_modules(made), {}
    modules = [copy.deepcopy(initial[each]) for each in run.clients.architecture]
    for _ in range(2):
        sent = {}
        for client, module in enumerate(modules):
            body, head = (module.body, module.head) if isinstance(module, Normed) else (module[:-1], module[-1])
            x, y = made.examples(client)
            for _ in range(2):
                h = body.train()(x)
                distances = [(h[i] - prototypes[c]).square().mean() for i, c in enumerate(y.tolist()) if prototypes]
                descend(module, cross_entropy(head(h), y) + 3 * sum(distances) / len(y))
            h = body.eval()(x).detach()
            for c in y.unique().tolist():
                sent.setdefault(c, []).append((int((y == c).sum()) if weighting == "samples" else 1, h[y == c].mean(0)))
        prototypes = {c: sum(n * p for n, p in own) / sum(n for n, _ in own) for c, own in sent.items()}
    torch.testing.assert_close(strategy.prototypes, torch.stack([prototypes[c] for c in range(CLASSES)]))
    for module, tensors in zip(modules, kept, strict=True):
        expected = {name: each for name, each in module.state_dict().items() if each.is_floating_point()}
        torch.testing.assert_close({name: tensors[name] for name in expected}, expected)


@pytest.mark.parametrize("attack", [None, LabelFlip(share=0.5)])
def test_only_prototypes_of_own_classes_travel(attack):
    run = simulate(FedProto(), problem(THREE), attack=attack)
    events = run.events[run.events.outcome == "applied"]
    classes = (run.clients.filter(like="class_") > 0).sum(axis=1)
    assert classes.min() < CLASSES
    assert list(events.up_bytes) == [4 * classes[each] * (FEATURES + 1) for each in events.client]
    assert list(events.down_bytes) == [0] * CLIENTS + [4 * CLASSES * FEATURES] * CLIENTS


@pytest.mark.parametrize(("method", "same", "other"), [(FedProto, "1", "2"), (Moon, "2", "1")])
def test_fedproto_takes_its_features_before_the_dropout_and_moon_after_it(method, same, other):
    def dropping():
        return nn.Sequential(nn.Linear(8, FEATURES), nn.Tanh(), nn.Dropout(0.5), nn.Linear(FEATURES, CLASSES))

    runs = (simulate(method(layer=layer), problem(dropping)) for layer in (None, same, other))
    default, equal, different = (run.metrics.loss.iloc[-1] for run in runs)
    assert default == pytest.approx(equal, rel=1e-6)
    assert default != pytest.approx(different, rel=1e-4)


def test_what_cannot_work_is_named():
    def wide():
        return nn.Sequential(nn.Linear(8, 7), nn.Linear(7, CLASSES))

    for made, more, line in (
        (problem([small, wide]), {}, r"model.models: have \[5, 7\] features"),
        (problem(client_test=0), {}, "set problem.client_test=0.2"),
        (problem(), {"privacy": fedsim.ExampleNoise()}, "privacy"),
        (problem(), {"privacy": fedsim.GaussianNoise(noise_by="client")}, "send statistics of their examples"),
        (problem(), {"compression": fedsim.TopK()}, "compression: must be none"),
        (fedsim.Quadratic(), {}, "problem: "),
    ):
        with pytest.raises(fedsim.ConfigError, match=line):
            simulate(FedProto(), made, **more)
    with pytest.raises(fedsim.ConfigError, match="keep all; take local=sgd"):
        simulate(FedProto(Ditto()), problem())
    for stop in (fedsim.Stop(2, patience=1), fedsim.Stop(2, target=0.8)):
        with pytest.raises(fedsim.ConfigError, match=r"set problem\.client_validation=0\.1"):
            simulate(FedProto(), problem(), stop=stop)


@dataclass
class MeanFeatures(LocalSGD):
    def prepare(self, problem):
        self.features = fedsim.check_features(problem, None, "layer")

    def payload_spec(self, layout):
        return {"mean": fedsim.TensorSpec((self.features,), layout.dtype)}

    def finish(self, ctx, x):
        return {"mean": torch.stack([features.mean(0) for features, _ in ctx.features(x)])}


class Listener(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        self.means = {each.client: each["mean"] for each in replies}
        return fed.model


def test_clients_with_a_private_body_send_only_what_they_declare():
    made, strategy = problem(private="0.*"), Listener(MeanFeatures(lr=0))
    events = simulate(strategy, made, 1).events.query("outcome == 'applied'")
    assert (set(events.up_bytes), set(events.down_bytes)) == ({4 * FEATURES}, {4 * (FEATURES + 1) * CLASSES})
    (module,) = initial_modules(made)
    expected = {client: module[:-1](made.examples(client)[0]).mean(0).detach() for client in range(CLIENTS)}
    torch.testing.assert_close(strategy.means, expected)


@dataclass
class WithLastLayer(LocalSGD):
    """Declares a tensor by the shapes of the model, with or without the update."""

    sends_update: bool = True

    def payload_spec(self, layout):
        update = super().payload_spec(layout) if self.sends_update else {}
        return {**update, "mean": fedsim.TensorSpec(layout.shapes[1], layout.dtype)}

    def finish(self, ctx, x):
        return {**(super().finish(ctx, x) if self.sends_update else {}), "mean": x[:, :FEATURES]}


@pytest.mark.parametrize("sends_update", [True, False])
def test_an_upload_may_have_the_shape_of_a_layer_beside_private_layers(sends_update):
    strategy = Listener(WithLastLayer(sends_update=sends_update))
    simulate(strategy, problem(private="head"), 1)
    assert [each.shape for each in strategy.means.values()] == [(FEATURES,)] * CLIENTS


WIDTH = 512


def sketched(x):
    """A count sketch so wide that it loses nothing."""
    return x.new_zeros(len(x), WIDTH).index_add(1, torch.arange(x.shape[1]) * 7 % WIDTH, x)


def uploading(compute, size, **attributes):
    """Return a rule whose only upload is ``compute(ctx, x)``."""
    methods = {
        "payload_spec": lambda _, layout: {"mean": fedsim.TensorSpec((size,), layout.dtype)},
        "finish": lambda _, ctx, x: {"mean": compute(ctx, x)},
    }
    return type("Own", (LocalSGD,), methods | attributes | {"__module__": __name__})()


ENCODINGS = {
    "update": lambda ctx, x: sketched(x - ctx.start),
    "model": lambda ctx, x: sketched(x),
    "signs": lambda ctx, x: sketched(ctx.change(x)).sign(),
    "gradient": lambda ctx, x: sketched(ctx.grad(x, None)),
}


@pytest.mark.parametrize("private", ["0.*", "head"])
@pytest.mark.parametrize("kind", ENCODINGS)
def test_a_sketch_is_rejected_with_private_layers(kind, private):
    with pytest.raises(fedsim.ConfigError, match=r"^problem\.private: the upload mean contains private parameters"):
        simulate(Listener(uploading(ENCODINGS[kind], WIDTH)), problem(private=private))


def test_a_sketch_beside_the_update_is_rejected_with_private_layers():
    class Both(LocalSGD):
        def payload_spec(self, layout):
            return super().payload_spec(layout) | {"mean": fedsim.TensorSpec((WIDTH,), layout.dtype)}

        def finish(self, ctx, x):
            return super().finish(ctx, x) | {"mean": sketched(x)}

    with pytest.raises(fedsim.ConfigError, match="the upload mean contains private parameters"):
        simulate(Listener(Both()), problem(private="head"))


def test_a_sketch_is_rejected_with_private_layers_of_several_architectures():
    strategy = Listener(uploading(ENCODINGS["update"], WIDTH))
    strategy.takes_architectures = True
    with pytest.raises(fedsim.ConfigError, match="the upload mean contains private parameters"):
        simulate(strategy, problem([small, small], private="head"))


@pytest.mark.parametrize(
    ("compute", "size"),
    [
        (lambda ctx, x: ctx.change(x).norm(dim=1, keepdim=True), 1),
        (lambda ctx, x: ctx.loss(x).float(), 1),
        (lambda ctx, x: x[:, -CLASSES:], CLASSES),
        (lambda ctx, x: torch.stack([features.mean(0) for features, _ in ctx.features(x)]), FEATURES),
    ],
    ids=["norm", "loss", "shared layer", "features"],
)
def test_an_undeclared_statistic_gets_a_warning_and_the_results_of_a_declared_one(compute, size, caplog):
    shown_texts().clear()
    declared = Listener(uploading(compute, size, sent_as_statistics=("mean",)))
    silent = Listener(uploading(compute, size))
    run = simulate(declared, problem(private="0.*"))
    assert "sent_as_statistics" not in caplog.text
    assert simulate(silent, problem(private="0.*")).metrics.equals(run.metrics)
    assert "declare sent_as_statistics = ('mean',) in Own" in caplog.text
    torch.testing.assert_close(silent.means, declared.means, rtol=0, atol=0)


def test_a_declaration_is_believed_if_it_names_an_upload():
    rule = uploading(lambda ctx, x: x[:, :3], 3, sent_as_statistics=("mean",))
    assert simulate(Listener(rule), problem(private="0.*")).totals["version"] == 2
    with pytest.raises(fedsim.ConfigError, match="sent_as_statistics of Own must be a tuple of names"):
        simulate(Listener(uploading(lambda ctx, x: x[:, :3], 3, sent_as_statistics="mean")), problem())


def test_a_start_from_a_global_model_says_which_layers_were_not_trained(tmp_path, caplog):
    def warnings_of(file):
        caplog.clear()
        simulate(FedAvg(), problem(), 1, initial=file, eval_every=0)
        return [each.removeprefix(f"initial={file}: ") for each in caplog.messages if "kept" in each]

    own_models(FedProto(), problem(), 1, tmp_path / "all")
    own_models(FedAvg(), problem(private="head"), 1, tmp_path / "head")
    shutil.copy(tmp_path / "all/model.safetensors", tmp_path / "copy.safetensors")
    for name in ("all/model", "copy"):
        assert [each[:22] for each in warnings_of(tmp_path / f"{name}.safetensors")] == ["has no trained weights"]
    (line,) = warnings_of(tmp_path / "head/model.safetensors")
    assert line.startswith("has the initial values of 2.weight, 2.bias, because")
    assert not warnings_of(tmp_path / "all/own_models/0.safetensors")
    shutil.copytree(tmp_path / "all", tmp_path / "old")  # earlier releases wrote no metadata
    save_file(load_file(tmp_path / "copy.safetensors"), tmp_path / "old/model.safetensors")
    assert warnings_of(tmp_path / "old/model.safetensors")[0].startswith("has no trained weights")


def test_running_statistics_need_weights_to_travel_with():
    with pytest.raises(fedsim.ConfigError, match=r"problem\.buffers=average: the clients of Listener send no weights"):
        simulate(Listener(MeanFeatures()), problem(Normed, private="body"))
    assert simulate(Listener(MeanFeatures()), problem(Normed, private="body", buffers="local")).totals["version"] == 2


def test_a_model_without_features_is_named():
    with pytest.raises(fedsim.ConfigError, match=r"^model\.models\.1: strategy\.layer"):
        simulate(FedProto(), problem([small, lambda: nn.Linear(8, CLASSES)]))
