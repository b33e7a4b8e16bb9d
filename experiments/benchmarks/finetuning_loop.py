"""FedAvg with transformers and peft, as one would write it by hand.

``python -m experiments.benchmarks.finetuning_loop ROW FOLDER`` takes a row as JSON, and the folder of its examples.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import peft
import torch
import transformers

from experiments.benchmarks.finetuning_rows import RANK, RATE, Row
from experiments.benchmarks.taking_turns import end_turn

IGNORED = -100

Example = dict[str, Any]


class Loop:
    """Tokenizes all examples once, and pads each batch to its longest text."""

    def __init__(self, row: Row, folder: Path) -> None:
        self.row, self.model = row, _model(row)
        self.trained = [each for each in self.model.parameters() if each.requires_grad]
        self.tokenizer: Any = None
        self.collate: Callable[[list[Example]], Any]
        if row.task == "images":
            self.collate = transformers.default_data_collator
            self.train, self.test = (_images(folder, part) for part in ("train", "test"))
            return
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(row.model, padding_side="right")
        if row.task == "texts":
            self.collate, tokenized = transformers.DataCollatorWithPadding(self.tokenizer), self._texts
        else:
            self.collate, tokenized = transformers.DataCollatorForSeq2Seq(self.tokenizer), self._answers
        self.train, self.test = (tokenized(pd.read_csv(folder / f"texts/{part}.csv")) for part in ("train", "test"))
        self.test.sort(key=lambda each: len(each["input_ids"]))  # similar lengths need little padding

    def _texts(self, table: pd.DataFrame) -> list[Example]:
        tokens = self.tokenizer(table.text.tolist(), truncation=True, max_length=self.row.length).input_ids
        return [{"input_ids": each, "labels": label} for each, label in zip(tokens, table.label, strict=True)]

    def _answers(self, table: pd.DataFrame) -> list[Example]:
        tokenizer, prompts, answers = self.tokenizer, table.prompt.tolist(), table.answer.tolist()
        if self.model.config.is_encoder_decoder:
            pairs = zip(tokenizer(prompts).input_ids, tokenizer(text_target=answers).input_ids, strict=True)
            return [{"input_ids": prompt, "labels": answer} for prompt, answer in pairs]
        chats = [[{"role": "user", "content": each}] for each in prompts]
        starts = tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=True).input_ids
        ends = tokenizer([each + tokenizer.eos_token for each in answers], add_special_tokens=False).input_ids
        return [
            {"input_ids": start + end, "labels": [IGNORED] * len(start) + end}
            for start, end in zip(starts, ends, strict=True)
        ]

    def batch_of(self, client: int) -> Any:
        """Return the arguments of the model for the examples of a client."""
        return self.collate(self.train[client * self.row.batch : (client + 1) * self.row.batch])

    def round(self, number: int) -> None:
        """Train the next clients, and leave the mean of their weights in the model."""
        row, weights = self.row, [each.data for each in self.trained]
        start, mean = [each.clone() for each in weights], [torch.zeros_like(each) for each in weights]
        self.model.train()
        for client in range(number * row.cohort, (number + 1) * row.cohort):
            torch._foreach_copy_(weights, start)
            optimizer, batch = torch.optim.AdamW(self.trained, RATE, fused=True), self.batch_of(client % row.clients)
            for _ in range(row.steps):
                self.model(**batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
            torch._foreach_add_(mean, weights, alpha=1 / row.cohort)
        torch._foreach_copy_(weights, mean)

    @torch.inference_mode()
    def evaluate(self) -> dict[str, float]:
        """Return the loss and the accuracy on the test examples."""
        self.model.eval()
        loss, hits, count, size = 0.0, 0, 0, 2 * self.row.batch
        for at in range(0, len(self.test), size):
            batch = self.collate(self.test[at : at + size])
            output, labels = self.model(**batch), batch["labels"]
            logits = output.logits
            if self.row.task == "answers" and not self.model.config.is_encoder_decoder:
                logits, labels = logits[:, :-1], labels[:, 1:]
            has_label = labels != IGNORED
            loss += float(output.loss * has_label.sum())
            hits += int((logits[has_label].argmax(-1) == labels[has_label]).sum())
            count += int(has_label.sum())
            del output, logits  # before the next batch's are computed
        return {"loss": loss / count, "accuracy": hits / count}


def _images(folder: Path, part: str) -> list[Example]:
    with np.load(folder / "images.npz") as file:
        pairs = zip(torch.from_numpy(file[f"x_{part}"]), file[f"y_{part}"].tolist(), strict=True)
    return [{"pixel_values": image, "labels": label} for image, label in pairs]


def _model(row: Row) -> Any:
    """Return the model, with adapters on its queries and values."""
    kind: Any
    options: dict[str, Any]
    if row.task == "texts":
        kind, options = transformers.AutoModelForSequenceClassification, {"task_type": "SEQ_CLS"}
    elif row.task == "images":  # peft has no default for DINOv2, whose names depend on the version of transformers
        layers = r".*\.(query|value|q_proj|v_proj)"
        kind = transformers.AutoModelForImageClassification
        options = {"target_modules": layers, "modules_to_save": ["classifier"]}
    elif transformers.AutoConfig.from_pretrained(row.model).is_encoder_decoder:
        kind, options = transformers.AutoModelForSeq2SeqLM, {"task_type": "SEQ_2_SEQ_LM"}
    else:
        kind, options = transformers.AutoModelForCausalLM, {"task_type": "CAUSAL_LM"}
    model = kind.from_pretrained(row.model, dtype="float32")
    model.config.use_cache = False  # only generation needs the keys and values again
    if not row.has_lora:
        return model
    return peft.get_peft_model(model, peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, **options))


def main(row: Row, folder: Path) -> None:
    """Run the whole program, or one round or evaluation in each turn."""
    torch.manual_seed(0)
    loop = Loop(row, folder)
    if row.timed == "whole":
        print(loop.evaluate())
        for number in range(row.rounds):
            loop.round(number)
        print(loop.evaluate())
        loop.model.save_pretrained(folder / "loop")
        return
    # As in a run of fedsim. Otherwise the loop's page faults could hide that fedsim's steps have become slower.
    from fedsim.core.process import keep_freed_memory

    keep_freed_memory()
    for number in range(row.rounds + 1):
        if row.timed == "steps":
            loop.round(number)
        else:
            loop.evaluate()
        end_turn()


if __name__ == "__main__":
    main(Row(**json.loads(sys.argv[1])), Path(sys.argv[2]))
