"""``fedsim calibrate``: writes the devices of a deployment as a table, and an experiment that simulates them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.core.disk.files import shown, yaml_text
from fedsim.core.disk.outputs import check_outputs, output
from fedsim.core.errors import ConfigError, FedsimError, one_line
from fedsim.core.messages.shell import override
from fedsim.core.messages.terminal import print_wrapped
from fedsim.runs import load

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.calibration.devices import Calibration

TABLE, EXPERIMENT = "devices.csv", "experiment.yaml"

HEADER = "# The workload of a run on the devices that `fedsim calibrate` has measured in it. Choose a strategy.\n"


def main(directory: str, out: str | None = None, overwrite: bool = False, simulated: bool = False) -> int:
    """Calibrate on the run in ``directory``, write the two files to the folder ``out``, and return the exit status.

    ``overwrite`` allows to replace files of the user, and ``simulated`` accepts a run that is no deployment.
    """
    if not os.path.isfile(Path(directory, "config.yaml")):
        raise ConfigError(f"{directory}: is no run directory; give the folder `out` of a deployment")
    folder = Path(directory, "calibration") if out is None else Path(out)
    if out is None and folder.is_symlink():
        raise ConfigError(f"{folder}: is a link; choose another place by --out")
    if os.path.lexists(folder) and not folder.is_dir():
        raise ConfigError(f"--out={folder}: is no folder; choose another place")
    check_outputs(folder, [TABLE, EXPERIMENT], overwrite)
    try:
        run = load(directory)
        if run.clock != "wall" and not simulated:
            raise ConfigError(
                f"{directory}: is a simulation, no deployment; give a run of `fedsim deploy` or of as_strategy, or add "
                "--simulated to see whether its devices are recovered"
            )
        from fedsim.calibration.devices import calibrate  # imports torch, which takes seconds
        from fedsim.calibration.experiment import device_table, experiment_settings
        from fedsim.calibration.replay import replay

        calibration = calibrate(run)
        settings, notes = experiment_settings(run, calibration, folder.absolute() / TABLE)
    except FedsimError as error:
        raise ConfigError(str(error)) from None
    lines = _describe(calibration, replay(calibration))
    with output(folder, TABLE) as draft:
        device_table(calibration).to_csv(draft, index=False, float_format="%.6g")
    with output(folder, EXPERIMENT) as draft:
        draft.write_text(HEADER + yaml_text(settings), "utf-8")
    if notes := [*calibration.notes, *notes]:
        lines += ["", "Not measured:", *(f"- {note}" for note in notes)]
    hint = " (add local.steps=null for one that chooses the steps)" if "local.steps" in settings else ""
    lines += ["", f"Wrote {TABLE} and {EXPERIMENT} to {shown(folder)}."]
    lines.append(f"To simulate any strategy on these machines{hint}:")
    lines.append(f"  fedsim run {override('experiment', shown(folder / EXPERIMENT))} strategy=fedbuff")
    print_wrapped("\n".join(one_line(line) if line else "" for line in lines))
    return 0


def _describe(calibration: Calibration, replayed: pd.DataFrame) -> list[str]:
    """Return lines with the devices, and with the times of the run beside those of its replay."""
    from fedsim.devices.step_terms import TERMS

    real = replayed["arrived"] - replayed["dispatched"]
    again = replayed["replay_arrived"] - replayed["replay_dispatched"]
    devices = calibration.devices
    table = devices[["tasks", "seconds_per_step", "startup", "down", "up"]].set_axis(
        ["tasks", "s per step", "startup (s)", "down (Mbit/s)", "up (Mbit/s)"], axis=1
    )
    table["mean task (s)"], table["replayed (s)"] = (each.groupby(replayed["client"]).mean() for each in (real, again))
    text = (
        table.rename_axis("client")
        .reset_index()
        .to_string(index=False, na_rep="-", float_format="{:.3g}".format, max_rows=30)
    )
    server = (f"{way} {mbps:.3g} Mbit/s" for way, mbps in calibration.server.items() if mbps is not None)
    end, replay_end = replayed["arrived"].max(), replayed["replay_arrived"].max()
    in_steps = (replayed["gradients"] * replayed["client"].map(devices["seconds_per_step"])).sum() / real.sum()
    terms = calibration.steps.mean(numeric_only=True)
    added = [f"{term} {1000 * terms[name]:.2g}" for term, name in TERMS.items() if name in terms]
    jitter = f"tasks: {calibration.jitter:.1%}"
    if calibration.step_jitter is not None:
        jitter = f"startup: {calibration.jitter:.1%}, of steps: {calibration.step_jitter:.1%}"
    return [
        *text.splitlines(),
        f"Steps take {in_steps:.1%} of the tasks' time; the rest is startup and transfers.",
        *([f"Local rules add to a step of plain SGD, in ms: {', '.join(added)}."] if added else []),
        f"The server's link: {', '.join(server) or 'no limit measured'}. Jitter of {jitter}.",
        f"Replay: {len(replayed):,} updates in {replay_end:.4g} s instead of {end:.4g} s "
        f"({replay_end / end - 1:+.1%}). A task is off by {(again - real).abs().sum() / real.sum():.1%} on average.",
    ]
