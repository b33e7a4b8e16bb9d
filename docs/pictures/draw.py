"""Draws the manual's PNG files again: python docs/pictures/draw.py.

It takes three minutes, and needs the extra data, pdflatex and pdftoppm.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
import tempfile
from contextlib import chdir
from pathlib import Path

from PIL import Image, ImageOps

from fedsim.cli.main import main

FOLDER = Path(__file__).resolve().parent
WIDTH = 1350
"""In pixels: twice what a page shows."""

COMMANDS = [
    ["compare", str(FOLDER / "scenarios.yaml")],
    ["compare", str(FOLDER / "sites.yaml")],
    shlex.split("run -m strategy=fedavg,fedbuff clients=10 time_limit=30 out=few"),  # as in the tutorial
    shlex.split("plot timeline few --xlim 0,30 --width 6.75"),
]
PICTURES = {
    "curves": "runs/scenarios/report.png",
    "ratios": "runs/scenarios/report_ratios.png",
    "cost": "runs/scenarios/report_cost.png",
    "vary": "runs/scenarios/report_vary.png",
    "sites": "runs/sites/report_sites.png",
    "timeline": "few/figures/timeline.png",
}


def draw_table() -> None:
    """Run the study that the guide shows, and typeset its table."""
    guide = (FOLDER.parent / "how-to/figures.md").read_text(encoding="utf-8")
    Path("results.yaml").write_text(guide.partition("```yaml\n")[2].partition("```")[0], encoding="utf-8")
    if status := main(["compare", "results.yaml", "--table"]):
        sys.exit(status)
    start = r"\documentclass{article}\usepackage{booktabs}\pagestyle{empty}\textwidth=5.5in"
    Path("paper.tex").write_text(start + r"\begin{document}\input{runs/results/report_std}\end{document}")
    for line in ("pdflatex -interaction=batchmode paper", "pdftoppm -r 180 -png -singlefile paper.pdf paper"):
        subprocess.run(line.split(), check=True)
    page = Image.open("paper.png").convert("L")
    table = ImageOps.expand(page.crop(ImageOps.invert(page).getbbox()), 16, "white")
    table.quantize(16).save(FOLDER / "table.png", optimize=True)


def keep_pictures() -> None:
    """Copy the figures from the working directory, small enough for a repository."""
    for name, path in PICTURES.items():
        picture = Image.open(path).convert("RGB")
        picture.thumbnail((WIDTH, 10 * WIDTH), Image.Resampling.LANCZOS)
        picture.quantize(256, dither=Image.Dither.NONE).save(FOLDER / f"{name}.png", optimize=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        for command in COMMANDS:
            if status := main(command):
                sys.exit(status)
        keep_pictures()
        draw_table()
