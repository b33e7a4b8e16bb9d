"""Models of the hub, which is a cache or a local server here: a run keeps its commit, and reports failed downloads."""

from __future__ import annotations

import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from support import needs
from support.grids import deployed, grid_of, killed
from support.pretrained import reviews, tiny_model, tokenizer
from torch import nn

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.randomness import Randomness
from fedsim.flower.node.learner import _kept_learner
from fedsim.problems.pretrained.hub import commit_of, image_settings, load

pytestmark = [needs("transformers"), needs("peft")]

NAME, OLD, NEW = "someone/tiny", "a" * 40, "b" * 40
REPOSITORY = Path("cache/models--someone--tiny")
RUN = f"data=table data.path=reviews.csv data.text=text partition=iid model=huggingface model.name={NAME} model.lora=2"
SHORT = "clients=3 cohort=3 local.steps=1"


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    """An offline cache with two commits, of which the main branch is the older one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    for factor, commit in enumerate((OLD, NEW), 1):
        model = tiny_model("bert").bert
        model.embeddings.position_embeddings.weight.data *= factor
        model.save_pretrained(REPOSITORY / "snapshots" / commit)
        tokenizer("bert").save_pretrained(REPOSITORY / "snapshots" / commit)
    (REPOSITORY / "refs").mkdir()
    move_main(OLD)
    reviews(30).to_csv("reviews.csv", index=False)
    _kept_learner.cache_clear()


def move_main(commit):
    (REPOSITORY / "refs/main").write_text(commit)


def trained(out, *more):
    assert main(["run", *RUN.split(), *SHORT.split(), *more, f"out={out}"]) == 0
    return fedsim.load(out)


def test_a_run_keeps_its_commit_when_the_branch_moves():
    long, short = trained("long", "rounds=2"), trained("short", "rounds=1", "checkpoint.keep_final=true")
    predicted = long.predict(["good film"])
    move_main(NEW)
    assert long.predict(["good film"]).equals(predicted)
    assert main(["resume", "short", "rounds=2"]) == 0
    assert fedsim.load(short.path).manifest["model_sha256"] == long.manifest["model_sha256"]
    assert trained("next", "rounds=1", "initial=long/model.safetensors").manifest["hub_commit"] == OLD
    assert trained("new", "rounds=1").manifest["hub_commit"] == NEW
    assert json.loads(Path("long/pretrained/adapter_config.json").read_text())["revision"] == OLD
    shutil.rmtree(REPOSITORY / "snapshots" / OLD)
    with pytest.raises(ConfigError, match=f"its commit {OLD} is not downloaded"):
        long.predict(["good film"])


@needs("flwr")
def test_the_nodes_and_the_restarted_server_of_a_deployment_keep_the_commit(tmp_path):
    settings = ("problem=classification", *RUN.split(), *SHORT.split(), "rounds=2")
    whole = deployed(grid_of(tmp_path / "whole", *settings))
    grid = grid_of(tmp_path, *settings)
    killed(grid, lambda deployment: deployment.version == 1)
    move_main(NEW)
    _kept_learner.cache_clear()
    resumed = deployed(grid)
    assert (resumed.manifest["hub_commit"], resumed.manifest["model_sha256"]) == (OLD, whole.manifest["model_sha256"])


@pytest.fixture
def hub(monkeypatch):
    """A local hub that answers every request with the status and the error code in the returned list."""
    answer = []

    class Hub(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.send_response(answer[0])
            self.send_header("X-Error-Code", answer[1])
            self.end_headers()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        template = url + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        for name, value in {"ENDPOINT": url, "HUGGINGFACE_CO_URL_TEMPLATE": template, "HF_HUB_OFFLINE": False}.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{name}", value)
        monkeypatch.setattr("time.sleep", lambda _: None)  # between retries
        yield answer
        server.shutdown()


def test_a_failed_download_is_not_taken_for_a_missing_file(hub):
    hub[:] = 503, ""
    with pytest.raises(ConfigError, match=r"download of preprocessor_config\.json failed"):
        image_settings(NAME, OLD)
    hub[:] = 404, "EntryNotFound"
    assert image_settings(NAME, OLD) == {}


def test_a_file_that_is_unknown_offline_gets_a_warning_and_a_damaged_one_an_error(caplog):
    shown_texts().clear()
    assert image_settings(NAME, OLD) == {}
    assert "preprocessor_config.json is not downloaded" in caplog.text
    (REPOSITORY / "snapshots" / OLD / "preprocessor_config.json").write_text("{")
    with pytest.raises(ConfigError, match="cannot be read"):
        image_settings(NAME, OLD)


@pytest.mark.parametrize("status", [401, 403])
def test_a_gated_model_gets_its_own_message(hub, status):
    hub[:] = status, "GatedRepo"
    with pytest.raises(ConfigError, match="is gated; accept its conditions"):
        commit_of("someone/gated", None)
    with pytest.raises(ConfigError, match="is gated; accept its conditions"):
        load("AutoConfig", "someone/gated")


def test_a_run_asks_transformers_for_no_kernels_of_the_hub(monkeypatch):
    from transformers import PreTrainedModel

    asked, loading = [], PreTrainedModel.from_pretrained.__func__
    spy = classmethod(
        lambda cls, *given, **named: (asked.append(named["use_kernels"]), loading(cls, *given, **named))[1]
    )
    monkeypatch.setattr(PreTrainedModel, "from_pretrained", spy)
    trained("run", "rounds=1")
    assert set(asked) == {False}


def test_kernels_that_a_users_model_got_by_default_are_switched_off():
    class Kernelized(nn.Linear):
        """Has the attributes of a model of transformers 5.27, which is newer than the pinned release."""

        use_kernels, kernel_config = True, None

        def reset_kernels(self):
            self.use_kernels = False

    model = nn.Sequential(nn.Flatten(), Kernelized(784, 4), Kernelized(4, 10))
    model[2].kernel_config = "chosen"
    problem = fedsim.Classification(model=model)
    problem.prepare(2, Randomness(0))
    assert [each.use_kernels for each in problem.loaded_module(problem.initial())[1:]] == [False, True]
    assert model[1].use_kernels
