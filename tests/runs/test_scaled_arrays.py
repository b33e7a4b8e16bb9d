"""With fedsim's models of rows, arrays are scaled as a table is. Other modules get them as they are."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from support.stored_runs import stop
from torch import nn

import fedsim
from fedsim import Dataset
from fedsim.core.randomness import Randomness
from fedsim.data.files import NpzFile
from fedsim.data.partitions import Iid
from fedsim.flower.node.node_data import scaled_as_server
from fedsim.formats.from_3 import settings_from_3
from fedsim.problems.models import Logistic, Mlp
from fedsim.problems.uses.run_needs import use_encoding_of_server
from fedsim.report.wording.caveats import run_warnings
from fedsim.strategies.fedavg import FedAvg

RANDOM = np.random.default_rng(0)
X = RANDOM.normal([55, 240], [10, 45], (120, 2)).round()
Y = X @ [2.0, 0.5]
CLASSES = (Y > 230).astype(int)


def arrays(y=CLASSES, x=X, **options):
    return Dataset.from_arrays(x[:80], y[:80], x[80:], y[80:], **options)


def prepared(problem):
    problem.prepare(2, Randomness(0))
    return problem


def simulate(problem, rounds=1, **more):
    strategy = FedAvg(fedsim.LocalSGD(lr=0.1, batch_size=8, steps=10))
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds), clients=2, cohort=2, **more)


def moments(values):
    return np.column_stack([values.mean(0), values.std(0)])


@pytest.mark.parametrize("model", [Logistic(), Mlp(3), None, [Logistic(), Mlp(3)]], ids=["logistic", "mlp", "", "both"])
@pytest.mark.parametrize("dtype", [np.float32, np.int64])
def test_rows_and_targets_get_the_moments_of_the_training_rows(model, dtype):
    x = X.astype(dtype)
    problem = prepared(fedsim.Regression((x[:80], Y[:80], x[80:], Y[80:]), model))
    np.testing.assert_allclose(problem.test_x, (X[80:] - X[:80].mean(0)) / X[:80].std(0), atol=1e-5)
    np.testing.assert_allclose(problem.encoding.target_moments, moments(Y[:80]))


def test_arrays_give_the_model_of_the_same_table_and_predict_raw_rows(tmp_path):
    x = np.column_stack([X, np.arange(120) == 3])  # with a rare flag
    frame = pd.DataFrame(x, columns=["age", "chol", "flag"]).assign(y=Y)
    np.savez(tmp_path / "rows.npz", x=x, y=Y)
    of_table = simulate(fedsim.Regression(Dataset.from_frame(frame, targets="numbers"), Logistic()), 12)
    run = simulate(fedsim.Regression(NpzFile(str(tmp_path / "rows.npz")), Logistic()), 12, out=tmp_path / "run")
    torch.testing.assert_close(run.model, of_table.model)
    np.testing.assert_allclose(fedsim.load(run.path).predict(x[10:]).prediction, Y[10:], atol=1)


@pytest.mark.parametrize(
    ("model", "scaling"),
    [(nn.Linear(2, 2), None), ([Logistic(), nn.Linear(2, 2)], None), (Logistic(), "none"), (Logistic(), "images")],
    ids=["module", "mixed", "none", "images"],
)
def test_which_rows_stay_as_they_are(model, scaling):
    data = arrays(scaling=scaling)
    prepared(fedsim.Classification(data, Logistic(), Iid()))  # it must not change the data for the next problem
    np.testing.assert_array_equal(prepared(fedsim.Classification(data, model, Iid())).test_x, X[80:])


def test_a_private_run_fits_on_the_test_rows(tmp_path):
    problem = fedsim.Regression(arrays(Y, targets="numbers"), Logistic())
    run = simulate(problem, privacy=fedsim.ExampleNoise(), out=tmp_path)
    saved = json.loads((tmp_path / "encoding.json").read_text())["data"]
    np.testing.assert_allclose(saved["moments"], moments(X[80:]))
    np.testing.assert_allclose(saved["target_moments"], moments(Y[80:]))
    assert not run.guarantee.not_covered


def test_a_private_run_without_public_rows_fits_nothing():
    problem = fedsim.Regression((X, Y), Logistic())
    assert not simulate(problem, privacy=fedsim.ExampleNoise()).guarantee.not_covered
    assert (problem.encoding.moments, problem.encoding.target_moments) == (None, None)


@pytest.mark.parametrize("scaling", [None, "features"])
def test_a_private_run_needs_a_public_scale_for_a_large_column(scaling):
    def private(column):
        problem = fedsim.Classification(arrays(x=np.column_stack([X, column]), scaling=scaling), Logistic(), Iid())
        return simulate(problem, 0, privacy=fedsim.ExampleNoise())

    private(np.where(np.arange(120) == 3, 9, 0))  # a rare count
    with pytest.raises(fedsim.ConfigError, match="cannot scale column 2 "):
        private(np.where(np.arange(120) < 80, X[:, 0], 0))


@pytest.mark.parametrize("scaling", [None, "images"])
def test_a_resumed_run_keeps_its_scaling(scaling, tmp_path):
    def problem(scaling):
        return fedsim.Classification(arrays(x=X / 100, scaling=scaling), Logistic(), Iid())

    with pytest.raises(KeyboardInterrupt):
        simulate(problem(scaling), 5, out=tmp_path, observer=stop)
    resumed = simulate(problem(None), 5, out=tmp_path, resume=True)
    torch.testing.assert_close(resumed.model, simulate(problem(scaling), 5).model, rtol=0, atol=0)


@pytest.mark.parametrize("of_server", [None, "none"])
@pytest.mark.parametrize("is_source", [False, True])
def test_a_node_scales_its_arrays_as_the_server_does(of_server, is_source, tmp_path):
    server = prepared(fedsim.Classification(arrays(scaling=of_server), Logistic(), Iid())).encoding
    np.savez(tmp_path / "own.npz", x_train=X[80:], y_train=CLASSES[80:], x_test=X[:2], y_test=CLASSES[:2])
    data = NpzFile(str(tmp_path / "own.npz"))
    node = fedsim.Classification(data if is_source else scaled_as_server(data.load(), {}, server), Logistic(), Iid())
    use_encoding_of_server(node, server)
    expected = X[80:] if of_server else (X[80:] - X[:80].mean(0)) / X[:80].std(0)
    np.testing.assert_allclose(prepared(node).train_x, expected, atol=1e-5)


def test_a_report_says_that_only_one_model_has_got_scaled_rows():
    models = {"a": Logistic(), "b": nn.Linear(2, 2)}
    groups = {name: [simulate(fedsim.Classification(arrays(), each, Iid()), 0)] for name, each in models.items()}
    assert "standardised the rows of group a, but not those of group b" in "\n".join(run_warnings(groups))


def test_the_settings_of_format_3_keep_arrays_and_targets_unscaled():
    data = {"_target_": "fedsim.data.files.NpzFile"}
    problem = {"_target_": "fedsim.problems.classification.Regression", "scale_targets": None}
    upgraded = settings_from_3({"data": data, "problem": problem})
    assert (upgraded["data"]["scaling"], upgraded["problem"]["scale_targets"]) == ("images", False)
