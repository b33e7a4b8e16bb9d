"""Measures the memory, time and model file of distilgpt2 with LoRA, beside a plain loop, each in a new process.

The model has random weights, so that no network is needed. They are saved and loaded again, because loaded weights are
mapped from their file. ``python -m experiments.benchmarks.language_model METHOD NAME`` measures a real model.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import fedsim
from experiments.benchmarks.processes import in_new_process, peak_bytes
from experiments.benchmarks.tables import Report, markdown
from fedsim.data.partitions import Iid
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.lora import LoRA

CLIENTS, STEPS, BATCH, TOKENS, TEST_TEXTS = 2, 2, 4, 32, 32

ROWS = {
    "plain": "plain loop with peft",
    "fedavg": "FedAvg with peft",
    "flora": "FLoRA on the same layers, without peft",
}


def plain_loop(model: Any, texts: Tensor, folder: Path) -> None:
    """Run one round of FedAvg as one would write it by hand, evaluate before and after it, and save the adapters."""

    def evaluate() -> None:
        with torch.no_grad():
            for batch in texts[:TEST_TEXTS].split(BATCH):
                model.eval()(input_ids=batch, labels=batch)

    trained = [each for each in model.parameters() if each.requires_grad]
    start, total = [each.detach().clone() for each in trained], [torch.zeros_like(each) for each in trained]
    evaluate()
    for batches in texts[: CLIENTS * STEPS * BATCH].view(CLIENTS, STEPS, BATCH, -1):
        for parameter, value in zip(trained, start, strict=True):
            parameter.data.copy_(value)
        optimizer = torch.optim.SGD(trained, lr=0.1)
        for batch in batches:
            optimizer.zero_grad()
            model.train()(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
        for part, parameter in zip(total, trained, strict=True):
            part.add_(parameter.data, alpha=1 / CLIENTS)
    for parameter, value in zip(trained, total, strict=True):
        parameter.data.copy_(value)
    evaluate()
    model.save_pretrained(folder, save_embedding_layers=False)


def simulate(model: Any, texts: Tensor, folder: Path, method: str) -> None:
    """Run the same round with fedsim."""
    examples = [{"input_ids": each, "labels": each} for each in texts]
    data = fedsim.Dataset.from_examples(examples, examples[:TEST_TEXTS], targets="sequence")
    problem = fedsim.Classification(data, model, Iid(), targets="sequence", metrics="perplexity", validation=0)
    local = fedsim.LocalSGD(0.1, BATCH, steps=STEPS)
    strategy = LoRA(local, "stacked") if method == "flora" else FedAvg(local)
    fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=CLIENTS, cohort=CLIENTS, out=folder)


def measure_once(method: str, saved: str) -> dict[str, float]:
    """Return the processor seconds, the growth of the peak memory beyond the weights, and the size of the file."""
    import peft
    import transformers

    torch.set_num_threads(1)
    torch.manual_seed(0)
    model: Any = transformers.GPT2LMHeadModel.from_pretrained(saved)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name.endswith("c_attn.weight"))
        parameter.sum()  # reads the weights into memory
    if method != "flora":
        config = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=True)
        model = peft.get_peft_model(model, config)
    texts = torch.randint(model.config.vocab_size, (64, TOKENS))
    with tempfile.TemporaryDirectory() as folder:
        out, before, began = Path(folder, "run"), peak_bytes(), time.process_time()
        if method == "plain":
            plain_loop(model, texts, out)
        else:
            simulate(model, texts, out, method)
        seconds, growth = time.process_time() - began, peak_bytes() - before
        return {"seconds": seconds, "bytes": growth, "file": next(out.glob("*model.safetensors")).stat().st_size}


def measure_language_model(report: Report) -> None:
    """Make all measurements, and add them to the report."""
    with tempfile.TemporaryDirectory() as saved:
        in_new_process(__name__, "save", saved)
        found = {method: in_new_process(__name__, method, saved) for method in ROWS}
    rows = [
        [ROWS[method], f"{each['bytes'] / 1e6:,.0f}", f"{each['file'] / 1e6:.1f}", f"{each['seconds']:.1f}"]
        for method, each in found.items()
    ]
    report.add(
        f"## distilgpt2 (328 MB) with LoRA of rank 8, batches of {BATCH} texts of {TOKENS} tokens",
        markdown(["", "growth of the peak, MB", "model file, MB", "processor seconds"], rows),
    )
    report.results["distilgpt2 memory"] = found["fedavg"]["bytes"] / 1e6
    report.results["distilgpt2 file"] = found["fedavg"]["file"] / found["plain"]["file"]


if __name__ == "__main__":
    if sys.argv[1] == "save":
        from transformers import GPT2Config, GPT2LMHeadModel

        GPT2LMHeadModel(GPT2Config(n_layer=6)).save_pretrained(sys.argv[2])
    else:
        print(json.dumps(measure_once(*sys.argv[1:3])))
