"""Privacy, compression and attacks act on each way by which a client's numbers leave it, or the run says so."""

import json
from functools import cache, partial

import pytest
import torch
from support import interrupted
from support.bypassing import CLIENTS, ByLoss, Gossiping, Ways, as_of_release, simulate

import fedsim
from fedsim.communication.attacks import LabelFlip, SignFlip
from fedsim.communication.compression import TopK
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.devices.edge_servers import Edges
from fedsim.report import make_report
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.hierfavg import HierFAVG
from fedsim.strategies.rerce import RERCE, RERCECLU
from fedsim.strategies.svrs import SVRS, AccSVRS

SETTINGS = {
    "client noise": {"privacy": fedsim.GaussianNoise("client")},
    "server noise": {"privacy": fedsim.GaussianNoise("server")},
    "compression": {"compression": TopK(0.2)},
    "attack": {"attack": SignFlip(share=0.5)},
    "DP-SGD": {"privacy": ExampleNoise()},
    "attack on data": {"attack": LabelFlip(share=0.5)},
}

TABLE = {
    #                   client  server  codec   attack  DP-SGD  data
    "upload":          "acts    acts    acts    acts    acts    acts",
    "probe":           "acts    needs   acts    acts    acts    acts",
    "peer":            "needs   needs   warns   warns   acts    acts",
    "server":          "needs   needs   warns   warns   acts    acts",
    "number":          "needs   needs   acts    acts    acts    acts",
    "tag":             "needs   needs   acts    acts    acts    acts",
    "down":            "acts    acts    acts    acts    acts    acts",
    "gossip":          "stops   needs   acts    stops   acts    acts",
    "local":           "stops   acts    stops   stops   acts    acts",
    "local peer":      "stops   stops   stops   stops   acts    acts",
    "local server":    "stops   stops   stops   stops   acts    acts",
    "local number":    "stops   stops   stops   stops   acts    acts",
    "local gossip":    "stops   stops   acts    stops   acts    acts",
    "aside":           "acts    acts    acts    acts    acts    acts",
    "state":           "needs   needs   acts    acts    acts    acts",
    "losses":          "needs   needs   acts    acts    acts    acts",
    "declared losses": "stops   stops   acts    acts    stops   acts",
}  # fmt: skip
"""With ``needs``, the run stops unless the strategy has a ``no_noise_reason``."""

CELLS = [(way, *cell) for way, row in TABLE.items() for cell in zip(SETTINGS, row.split(), strict=True)]

SELECTIONS = {"losses": ByLoss(), "declared losses": PowerOfChoice()}

OF_THE_DATA = {"pooled scaling"}


def excused(kind, reason="no_noise_reason"):
    return type(kind.__name__, (kind,), {reason: "it is a test"})


def run_of(way, has_reason=False, **more):
    kind = Gossiping if "gossip" in way else Ways
    if has_reason:
        kind = excused(kind)
    return simulate(kind(way), selection=SELECTIONS.get(way), **more)


plain = cache(run_of)


def said(run, caplog):
    """Return what a run has recorded of bypasses, each of which must have been a warning."""
    found = run.summary.get("bypassed", [])
    if run.guarantee is not None and run.guarantee.neighbours != "example":
        found = [each for each in run.guarantee.not_covered if each not in OF_THE_DATA]
    assert all(caplog.text.count(each) == 1 for each in found)
    return found


@pytest.mark.parametrize(("way", "setting", "expected"), CELLS)
def test_each_way_with_each_setting(way, setting, expected, caplog):
    if expected == "stops":
        with pytest.raises(fedsim.ConfigError, match=next(iter(SETTINGS[setting]))):
            run_of(way, True, **SETTINGS[setting])
        return
    if expected == "needs":
        with pytest.raises(fedsim.ConfigError, match=r"no epsilon holds.*no_noise_reason"):
            run_of(way, **SETTINGS[setting])
    run = run_of(way, expected == "needs", **SETTINGS[setting])
    assert bool(said(run, caplog)) == (expected != "acts")
    if expected == "acts":
        has_other_model = not torch.equal(run.model["weight"], plain(way).model["weight"])
        assert has_other_model or run.links["bytes"].sum() < plain(way).links["bytes"].sum()


@pytest.mark.parametrize("setting", ["client noise", "compression", "attack"])
def test_a_further_upload_passes_the_channel(setting):
    simulate(strategy := Ways("probe"), **SETTINGS[setting])
    assert any(not torch.equal(each, torch.arange(1.0, 16)) for each in strategy.probes)


@pytest.mark.parametrize(("way", "is_missed"), [("down", True), ("peer", True), ("server", False)])
def test_a_codec_for_downloads_misses_what_clients_receive(way, is_missed, caplog):
    assert bool(said(run_of(way, compression=TopK(0.2, direction="down")), caplog)) == is_missed


class Single(FedAvg):
    """Only the first task of the client ``alone`` has no transfers, and only one ``link`` carries messages."""

    calls_aggregator = True
    no_noise_reason = "it is a test"

    def __init__(self, link=None, alone=None, own_start=None, size=2):
        super().__init__(fedsim.LocalSGD(steps=1), "uniform")
        self.link, self.alone, self.own_start, self.size = link, alone, own_start, size

    def dispatch(self, fed, clients):
        tasks = []
        for client in clients.tolist():
            start = fed.model if client == self.own_start else None
            tasks += fed.dispatch([client], start=start, transfer=fed.version > 0 or client != self.alone)
        return tasks

    def aggregate(self, fed, replies):
        if self.link:
            fed.send(*self.link, **({"x": torch.ones(self.size)} if self.size else {}))
        return super().aggregate(fed, replies)


@pytest.fixture
def findings(caplog):
    def of(strategy, **more):
        caplog.clear()
        return " ".join(said(simulate(strategy, 2, **more), caplog))

    return of


@pytest.mark.parametrize("client", [0, CLIENTS - 1])
def test_one_client_cannot_bypass_the_noise(client, findings):
    found, link = partial(findings, **SETTINGS["server noise"]), (client, fedsim.SERVER)
    with pytest.raises(fedsim.ConfigError, match=f"client {client} of Single sends tensors"):
        found(Single(link, alone=client))
    assert found(Single(link, alone=1)) == found(Single(link, alone=client, size=0)) == "the messages of clients"
    with pytest.raises(fedsim.ConfigError, match="start models"):
        found(Single(alone=client, own_start=client))
    assert not found(Single(alone=client, own_start=1))


@pytest.mark.parametrize("client", [0, CLIENTS - 1])
def test_only_an_attacker_can_bypass_the_attack(client, findings):
    found = partial(findings, attack=SignFlip(clients=[client]))
    assert "messages of attackers" in found(Single((client, 1)))
    with pytest.raises(fedsim.ConfigError, match=r"attack=SignFlip: .* transfer=False"):
        found(Single(alone=client))
    assert not found(Single((1, client), alone=1))


@pytest.mark.parametrize(
    ("link", "directions"),
    [((0, fedsim.SERVER), {"up"}), ((1, 0), {"up", "down"}), ((fedsim.SERVER, -2), {"down"}), ((-2, 0), {"down"})],
)
def test_one_link_bypasses_the_codecs_of_its_directions(link, directions, findings):
    for each in ("up", "down"):
        system = fedsim.System(edges=Edges(count=1))
        assert bool(findings(Single(link), compression=TopK(0.2, direction=each), system=system)) == (
            each in directions
        )


class Detour(fedsim.Asynchronous):
    """Each client trains alone, and then uploads the change of this model."""

    def start(self, fed):
        self.alone = {}

    def schedule(self, fed):
        for client in fed.idle().tolist():
            fed.dispatch([client], start=self.alone.get(client), transfer=client in self.alone)

    def on_reply(self, fed, reply):
        if reply.client in self.alone:
            fed.publish(self.alone.pop(reply.client) + reply["delta"], used=[reply])
        else:
            self.alone[reply.client] = fed.model + reply["delta"]
            fed.reject(reply, "local")


def test_an_upload_that_starts_from_a_result_without_noise_needs_a_reason(caplog):
    with pytest.raises(fedsim.ConfigError, match="start models"):
        simulate(Detour(), **SETTINGS["client noise"])
    assert not said(simulate(excused(Detour, "no_transfer_reason")(), **SETTINGS["client noise"]), caplog)


@pytest.mark.parametrize("view", ["global", "mean"])
def test_the_clients_state_is_a_gap_in_the_saved_view_only(view, caplog):
    class Viewing(FedAvg):
        def views(self, fed):
            kept = list(fed.client_states("own").values()) or [fed.model]
            return {"global": fed.model, view: torch.stack(kept).mean(0)}

    rule = fedsim.LocalSGD(steps=1, keep_model=True)
    if view == "global":
        with pytest.raises(fedsim.ConfigError, match="state that the server reads"):
            simulate(Viewing(rule, "uniform"), 10**6, **SETTINGS["client noise"])
    run = simulate(excused(Viewing)(rule, "uniform"), **SETTINGS["client noise"])
    assert bool(said(run, caplog)) == (view == "global")


class Apart(fedsim.Peers):
    def mix(self, fed, models):
        self.complete(fed, models)
        self.train(fed)


def test_peers_that_never_gossip_compress_nothing(caplog):
    assert "sends nothing" in said(simulate(Apart(), compression=TopK(0.2)), caplog)[0]


@pytest.mark.parametrize("setting", ["client noise", "compression", "attack"])
@pytest.mark.parametrize("kind", [HierFAVG, RERCE, RERCECLU, SVRS, AccSVRS])
def test_edges_and_declared_results_are_no_bypass(kind, setting, caplog):
    strategy = kind(weighting="uniform") if kind is HierFAVG else kind()
    run = fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=12, **SETTINGS[setting])
    assert (run.events["up_bytes"] == 0).any() or len(run.links)
    assert said(run, caplog) == (list(kind.not_private) if setting == "client noise" else [])


@pytest.mark.parametrize("declaration", [{}, {"no_transfer_reason": "it only counts the replies"}])
def test_a_subclass_that_reads_replies_declares_again(declaration, caplog):
    kind = type("Reading", (RERCECLU,), {"on_reply": lambda *args: RERCE.on_reply(*args), **declaration})
    run = partial(fedsim.simulate, kind(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), **SETTINGS["client noise"])
    if declaration:
        assert not said(run(), caplog)
    else:
        with pytest.raises(fedsim.ConfigError, match="no_transfer_reason"):
            run()


@pytest.mark.parametrize("setting", ["client noise", "compression"])
def test_a_resumed_run_and_its_report_keep_the_finding(setting, tmp_path, caplog):
    class Early(Ways):
        calls_aggregator = True
        no_noise_reason = "it is a test"

        def aggregate(self, fed, replies):
            self.ways = "" if fed.version else "peer"
            return super().aggregate(fed, replies)

    run = interrupted(
        lambda **more: simulate(Early(), **SETTINGS[setting], **more), tmp_path / "run", lambda x: x.round
    )
    report = make_report(run.path)
    if setting == "compression":
        assert run.summary["bypassed"][0] in "\n".join(report.warnings)
    else:
        assert "the messages of clients" in report.frame["epsilon_caveat"].iloc[0]


class Late(Ways):
    calls_aggregator = True

    def aggregate(self, fed, replies):
        self.ways = ["", "", "peer"][fed.version]
        return super().aggregate(fed, replies)


def test_a_result_without_noise_is_remembered_over_uploads_and_a_resume(tmp_path):
    def run(**more):
        return simulate(Late("local"), **SETTINGS["server noise"], **more)

    with pytest.raises(fedsim.ConfigError, match="sends tensors after a task with transfer=False"):
        interrupted(run, tmp_path / "run", lambda sim: sim.round == 2)


# ---- stored runs -----------------------------------------------------------------------------------------


def as_of_0_8(folder):
    """Make a finished run look like one of release 0.8.0, which recorded no such gaps."""
    summary = json.loads((folder / "summary.json").read_text())
    summary["privacy"]["not_covered"] = []
    (folder / "summary.json").write_text(json.dumps(summary))
    return as_of_release(folder, "0.8.0")


@pytest.mark.parametrize(
    ("strategy", "setting", "gaps"),
    [
        (partial(Ways, "local"), "client noise", ("the results of tasks with transfer=False",)),
        (partial(Ways, "number"), "server noise", ("the messages of clients",)),
        (partial(Ways, "local"), "server noise", ()),
        (partial(Ways, "local peer"), "DP-SGD", ()),
        (partial(Ways, "down"), "client noise", ()),
        (partial(HierFAVG, weighting="uniform"), "client noise", ()),
        (partial(RERCECLU, selected=1), "client noise", ()),
        (SVRS, "client noise", ()),
    ],
)
def test_reports_mark_a_false_epsilon_of_an_earlier_release(strategy, setting, gaps, tmp_path, monkeypatch):
    # That release stopped none of them.
    monkeypatch.setattr("fedsim.simulation.watching.bypasses._declares", lambda *_: True)
    run = as_of_0_8(simulate(strategy(), out=tmp_path / "run", **SETTINGS[setting]).path)
    assert run.guarantee.not_covered == gaps
    assert any("epsilon is false" in line for line in make_report(run.path).warnings) == bool(gaps)
