"""Tables are scaled by default, and with fedsim's model and loss so are their numbers to predict."""

import shutil

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import save_file
from support.stored_runs import stop
from torch import nn

import fedsim
from fedsim import Dataset
from fedsim.core.randomness import Randomness
from fedsim.data.files import TableFile
from fedsim.data.partitions import Iid
from fedsim.data.preprocessing.fitting import Fit, fitting
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

RANDOM = np.random.default_rng(0)
FRAME = pd.DataFrame({"age": RANDOM.normal(55, 12, 200).round(), "weight": RANDOM.normal(80, 9, 200).round()})
FRAME["y"] = 2 * FRAME.age + FRAME.weight + 30
X = FRAME[["age", "weight"]].to_numpy()


def frame_data(**options):
    return Dataset.from_frame(FRAME[:150], test=FRAME[150:], targets="numbers", **options)


def simulate(problem, rounds=0, lr=0.1, **more):
    strategy = FedAvg(fedsim.LocalSGD(lr=lr, steps=10))
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds), clients=2, cohort=2, **more)


def regression(data, model=None, **settings):
    return fedsim.Regression(data, model or Logistic(), Iid(), validation=0, **settings)


def test_a_table_is_learnt_and_predicted_in_its_own_unit(tmp_path):
    FRAME.to_csv(tmp_path / "rows.csv", index=False)
    run = simulate(regression(TableFile(str(tmp_path / "rows.csv"))), rounds=8, out=tmp_path / "run")
    assert np.abs(run.predict(FRAME).to_numpy().ravel() - FRAME.y).max() < 0.01
    assert run.metrics.mean_absolute_error.iloc[0] > 5
    assert run.metrics.mean_absolute_error.iloc[-1] < 0.01


def test_features_and_targets_get_the_moments_of_the_training_rows():
    problem = regression(frame_data())
    problem.prepare(2, Randomness(0))
    expected = np.column_stack([FRAME[:150].mean(), FRAME[:150].std(ddof=0)])
    np.testing.assert_allclose([*problem.encoding.moments, *problem.encoding.target_moments], expected)


class Own(fedsim.Regression):
    pass


@pytest.mark.parametrize(
    ("make", "scaling"),
    [
        (lambda: regression(frame_data(), nn.Linear(2, 1)), "features"),
        (lambda: regression(frame_data(), loss=nn.L1Loss()), "features"),
        (lambda: regression(frame_data(), scale_targets=False), "features"),
        (lambda: Own(frame_data(), Logistic(), Iid()), "features"),
        (lambda: regression(frame_data(shape=[2])), "none"),
        (lambda: regression((X, FRAME.y.to_numpy()), nn.Linear(2, 1)), "none"),
    ],
    ids=["model", "loss", "setting", "subclass", "shape", "arrays"],
)
def test_what_keeps_its_unit(make, scaling):
    problem = make()
    problem.prepare(2, Randomness(0))
    assert (problem.encoding.scaling, problem.encoding.target_moments) == (scaling, None)


def test_lists_of_tokens_stay_whole_numbers():
    frame = pd.DataFrame({"tokens": [[1, 2], [3, 4]] * 5, "label": [0, 1] * 5})
    assert Dataset.from_frame(frame, test=frame[:2]).test_x.tolist() == [[1, 2], [3, 4]]


def test_a_module_for_whole_numbers_is_told_of_the_scaling():
    module = nn.Sequential(nn.Embedding(200, 1), nn.Flatten(), nn.Linear(2, 1))
    with pytest.raises(fedsim.ConfigError, match="each feature standardised; scaling=none leaves them unchanged"):
        simulate(regression(frame_data(), module))


def test_large_counts_keep_their_differences():
    frame = pd.DataFrame({"bytes": 2**40 + np.arange(10), "label": [0, 1] * 5})
    expected = (np.arange(10) - 4.5) / np.arange(10).std()
    np.testing.assert_allclose(Dataset.from_frame(frame, test=frame).train_x[:, 0], expected, rtol=1e-5)


def test_an_initial_model_from_elsewhere_gets_the_raw_numbers(tmp_path):
    names = simulate(regression(frame_data())).model
    exact = [torch.tensor([[2.0, 1.0]]), torch.tensor([30.0])]
    save_file({name: exact[each.ndim == 1] for name, each in names.items()}, tmp_path / "own.safetensors")
    run = simulate(regression(frame_data()), initial=tmp_path / "own.safetensors")
    assert run.metrics.mean_absolute_error.iloc[0] == 0


@pytest.mark.parametrize("scaling", [None, "none"])
@pytest.mark.parametrize("file", ["run/model.safetensors", "copy.safetensors"])
def test_an_initial_model_keeps_the_scaling_of_its_run(tmp_path, scaling, file):
    first = simulate(regression(frame_data(scaling=scaling)), rounds=1, lr=1e-5, out=tmp_path / "run")
    shutil.copy(tmp_path / "run/model.safetensors", tmp_path / "copy.safetensors")
    second = simulate(regression(frame_data()), initial=tmp_path / file)
    assert second.metrics.mean_absolute_error.iloc[0] == first.metrics.mean_absolute_error.iloc[-1]


def test_a_stopped_run_keeps_its_unscaled_data_frame(tmp_path):
    """The record of a run has no arguments of a ``Dataset``, so the saved encoding decides."""
    with fitting(Fit(scales_features=False)):
        raw = frame_data()
    settings = {"rounds": 6, "lr": 1e-5}
    with pytest.raises(KeyboardInterrupt):
        simulate(regression(raw), out=tmp_path, observer=stop, **settings)
    resumed = simulate(regression(frame_data()), out=tmp_path, resume=True, **settings)
    torch.testing.assert_close(resumed.model, simulate(regression(raw), **settings).model, rtol=0, atol=0)


def test_a_rare_category_is_no_large_input():
    frame = FRAME.assign(code=["rare", *["usual"] * 199], flag=[1, *[0] * 199], half=[0, 1] * 100)
    by_default, stated = (
        Dataset.from_frame(frame, test=frame, label="y", targets="numbers", **more).train_x[0, 2:].abs()
        for more in ({}, {"scaling": "features"})
    )
    assert by_default.tolist() == pytest.approx([0.995 / 0.25] * 3 + [1])
    assert stated.tolist() == pytest.approx([199**0.5] * 3 + [1])


def test_a_copy_of_a_model_keeps_its_predictions_with_its_encoding_and_says_so_without(tmp_path, caplog):
    def own(data, **settings):
        return regression(data, nn.Linear(2, 1), **settings)

    first = simulate(own(frame_data(), scale_targets=True), rounds=8, out=tmp_path / "run")
    (tmp_path / "copy").mkdir()
    initial = shutil.copy(tmp_path / "run/model.safetensors", tmp_path / "copy")
    assert simulate(own(frame_data()), initial=initial).metrics.mean_absolute_error.item() < 0.01
    assert "has no encoding.json" not in caplog.text
    old = FRAME[FRAME.age > 60]
    others = Dataset.from_frame(old, test=old, targets="numbers")
    simulate(own(others), rounds=1, initial=initial)
    assert "has no encoding.json of its run beside it" in caplog.text
    shutil.copy(first.path / "encoding.json", tmp_path / "copy")
    assert simulate(own(others, scale_targets=False), initial=initial).metrics.mean_absolute_error.item() < 0.01
    assert "scale_targets=false: has no effect" in caplog.text
