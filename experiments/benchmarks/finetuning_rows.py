"""The workloads of fine-tuning: a pretrained model, its examples, and what is timed."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import numpy as np

RANK, RATE, IMAGE_SIZE = 8, 0.0001, 112

REVIEWS = Path("runs/finetune/reviews")
"""The folder into which ``experiments/finetune/README.md`` writes the film reviews."""


@dataclass(frozen=True)
class Row:
    """A workload. Each client has one batch, so fedsim and the loop compute the same batches with any seed.

    Attributes:
        what: description for the table.
        model: a name on the hub, or a folder.
        task: classes of ``texts`` or ``images``, or ``answers`` to prompts.
        batch, cohort, steps: examples of a client, clients of a round, and steps of a task.
        rounds: timed rounds, or evaluations.
        timed: rounds of ``steps``, each with new clients; an ``evaluation``; or the ``whole`` program.
        tests: number of test examples.
        has_lora: False trains all weights.
        joined: number of reviews in a text.
        length: number of tokens after which a text is cut off.
    """

    what: str
    model: str
    task: Literal["texts", "answers", "images"]
    batch: int
    cohort: int
    steps: int
    rounds: int
    timed: Literal["steps", "evaluation", "whole"] = "steps"
    tests: int = 2
    has_lora: bool = True
    joined: int = 1
    length: int = 256

    @property
    def clients(self) -> int:
        """The number of clients, with those of the first round of ``steps``, which is not timed."""
        if self.timed == "steps":
            return self.cohort * (self.rounds + 1)
        return self.cohort

    def shortened(self) -> Row:
        """Return the row for the short form, which only shows that both programs work."""
        return replace(self, batch=2, cohort=1, steps=1, rounds=1, tests=2)


_MINILM = Row("MiniLM", "sentence-transformers/all-MiniLM-L6-v2", "texts", batch=16, cohort=2, steps=2, rounds=4)
_SMOLLM = Row("SmolLM2-135M", "HuggingFaceTB/SmolLM2-135M-Instruct", "answers", batch=4, cohort=1, steps=1, rounds=6)

ROWS = {
    "minilm_steps": _MINILM,
    "smollm_steps": _SMOLLM,
    "smollm_evaluation": replace(_SMOLLM, timed="evaluation", tests=16, rounds=2),
    "minilm_run": replace(_MINILM, timed="whole", cohort=10, steps=5, rounds=2, tests=256),
    "smollm_run": replace(_SMOLLM, timed="whole", cohort=10, steps=5, rounds=2, tests=16),
    "vit_steps": Row("DINOv2-small", "facebook/dinov2-small", "images", batch=8, cohort=1, steps=2, rounds=4),
    "roberta_steps": Row("roberta-base", "FacebookAI/roberta-base", "texts", batch=8, cohort=1, steps=1, rounds=4),
    "t5_steps": Row("flan-t5-small", "google/flan-t5-small", "answers", batch=4, cohort=1, steps=2, rounds=4),
    "long_steps": replace(_MINILM, what="MiniLM, 512 tokens", batch=2, cohort=1, steps=1, joined=32, length=512),
    "full_steps": replace(_MINILM, what="MiniLM without LoRA", cohort=1, steps=3, rounds=3, has_lora=False),
}


def write_examples(row: Row, reviews: Path, folder: Path) -> None:
    """Write ``images.npz``, or two tables in ``texts``. The examples of a client follow each other."""
    import pandas as pd

    clients = np.arange(row.clients).repeat(row.batch)
    count, tests = row.tests + len(clients), row.tests
    if row.task == "images":  # the time does not depend on what they show
        x = np.random.default_rng(0).random((count, 3, IMAGE_SIZE, IMAGE_SIZE), dtype=np.float32)
        y = np.arange(count) % 2
        np.savez(
            folder / "images.npz",
            x_train=x[tests:],
            y_train=y[tests:],
            client_train=clients,
            x_test=x[:tests],
            y_test=y[:tests],
        )
        return
    texts = pd.read_csv(reviews / "train.csv").text.tolist()
    if row.task == "answers":
        pairs = map(_prompt_and_answer, texts[:count], texts[count : 2 * count])
        table = pd.DataFrame(pairs, columns=["prompt", "answer"])
    else:
        joined = [" ".join(texts[at * row.joined : (at + 1) * row.joined]) for at in range(count)]
        table = pd.DataFrame({"text": joined, "label": np.arange(count) % 2})  # so that a few texts have both classes
    (folder / "texts").mkdir()
    table[:tests].to_csv(folder / "texts/test.csv", index=False)
    table[tests:].assign(client=clients).to_csv(folder / "texts/train.csv", index=False)


def _prompt_and_answer(review: str, other: str) -> tuple[str, str]:
    words = review.split()
    start, end = " ".join(words[: len(words) // 2]), " ".join(words[len(words) // 2 :])
    return f"One critic wrote: {other}\nFinish the review of another: {start}", end
