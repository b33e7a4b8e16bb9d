"""The speeds that the README and the list of experiments state are those of the benchmarks."""

from __future__ import annotations

import pytest
from support import ROOT

REPORT = ROOT / "experiments/benchmarks/report.md"
SUMMARIES = ["README.md", "experiments/README.md"]


def speeds(heading: str, column: str = "fedsim inline") -> dict[str, float]:
    """Return fedsim's speed per core by the label of its row, from the report's table under this heading."""
    section = REPORT.read_text().partition(f"\n## {heading}")[2].partition("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("|")]
    head, _, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
    return {row[1]: float(row[head.index(column)]) for row in rows}


def range_of(*words: str) -> str:
    """Return the range of the speeds with AVX2, in the rows whose label has one of these words."""
    rows = speeds("Speed per core") | speeds("People's own models")
    # A head on a frozen backbone gains by cached features, which says nothing about training the backbone.
    trained = {label.lower(): speed for label, speed in rows.items() if not label.startswith("frozen")}
    found = [speed for label, speed in trained.items() if any(word in label for word in words)]
    return f"{min(found):.1f} to {max(found):.1f} times"


@pytest.mark.parametrize("page", SUMMARIES)
def test_a_summary_has_the_speeds_of_the_report(page: str) -> None:
    text = " ".join((ROOT / page).read_text().split())
    assert f"MLPs train {range_of('mlp')}" in text
    assert f"small CNNs {range_of('cnn', 'lenet')}" in text
    assert f"ResNet-18 and VGG-11 {range_of('resnet', 'vgg')}" in text
    slowest_with_avx512 = min(speeds("Steps of the CIFAR-10 study").values())
    assert f"ResNet-18 can fall to {slowest_with_avx512:.1f} times" in text


@pytest.mark.parametrize("page", [*SUMMARIES, "docs/explanation/speed.md"])
def test_a_page_has_the_speeds_of_fine_tuning(page: str) -> None:
    text = " ".join((ROOT / page).read_text().split())
    found = {label.partition(":")[0]: speed for label, speed in speeds("Fine-tuning", "speed").items()}
    for kind in ("steps", "run"):
        assert f"{found[f'minilm_{kind}']:.1f} and {found[f'smollm_{kind}']:.1f} times" in text
