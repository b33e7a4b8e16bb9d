"""The two programs of each row of ``any_class.py``: ``python class_programs.py fedsim|loop ROW ROUNDS FOLDER``.

The models are classes as people write them, or those of timm. The loop imports nothing of fedsim, and uses PyTorch's
default threads. It takes its first weights, its batches and the seeds of dropout from ``FOLDER/plan.pt``, so both train
the same model. With ``--channels-last``, both use that memory format.
"""

from __future__ import annotations

import copy
import sys
from functools import partial
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

CLIENTS, COHORT, STEPS, LR, MOMENTUM, RANK, WORDS = 20, 10, 5, 0.01, 0.9, 8, 30_522


class Block(nn.Module):
    """Two convolutions with BatchNorm, whose result is added to the input."""

    def __init__(self, a: int, b: int) -> None:
        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(a, b, 3, b // a, 1, bias=False), nn.BatchNorm2d(b)
        self.conv2, self.bn2 = nn.Conv2d(b, b, 3, 1, 1, bias=False), nn.BatchNorm2d(b)
        self.skip = nn.Sequential() if a == b else nn.Sequential(nn.Conv2d(a, b, 1, 2, bias=False), nn.BatchNorm2d(b))

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs for a batch."""
        out = self.bn2(self.conv2(functional.relu(self.bn1(self.conv1(x)))))
        out += self.skip(x)
        return functional.relu(out)


class ResNet20(nn.Module):
    """The ResNet of He et al. for CIFAR-10."""

    def __init__(self) -> None:
        super().__init__()
        self.conv, self.bn, self.head = nn.Conv2d(3, 16, 3, 1, 1, bias=False), nn.BatchNorm2d(16), nn.Linear(64, 10)
        self.blocks = nn.Sequential(*(Block(a, b) for a, b in pairwise([16] * 4 + [32] * 3 + [64] * 3)))

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits for a batch."""
        x = self.blocks(functional.relu(self.bn(self.conv(x))))
        return self.head(functional.avg_pool2d(x, x.size(3)).view(x.size(0), -1))


class Signals(nn.Module):
    """Convolutions over the readings of nine sensors."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.norm = nn.Conv1d(9, 64, 7), nn.Conv1d(64, 128, 5), nn.GroupNorm(4, 128)
        self.drop, self.head = nn.Dropout(0.3), nn.Linear(128, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits for a batch."""
        x = self.drop(functional.elu(self.a(x)))
        return self.head(self.drop(functional.elu(self.norm(self.b(x)))).mean(-1))


class Lstm(nn.Module):
    """Two recurrent layers over the readings of nine sensors."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.head = nn.LSTM(9, 128, 2, batch_first=True), nn.Linear(128, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits for a batch."""
        return self.head(self.lstm(x)[0][:, -1])


LIBRARIES = Path(sys.prefix) / "model-libraries" / "site-packages"
"""Where ``make setup`` installs timm, torchvision and einops. Code outside a ``site-packages`` is the user's."""


def library(name: str) -> Any:
    """Import one of the ``LIBRARIES``."""
    if str(LIBRARIES) not in sys.path:
        sys.path.append(str(LIBRARIES))
    # This part needs the compiled operators for object detection, which do not load beside torch for CPUs.
    sys.modules.setdefault("torchvision._meta_registrations", ModuleType("unused"))
    return import_module(name)


def of_timm(name: str, **settings: Any) -> nn.Module:
    """Return a model of timm with random weights."""
    return library("timm").create_model(name, num_classes=10, **settings)


CLASSES = {
    "resnet20": (ResNet20, (3, 32, 32)),
    "mobilenet": (lambda: library("torchvision.models").mobilenet_v2(num_classes=10), (3, 32, 32)),
    "signals": (Signals, (9, 128)),
    "lstm": (Lstm, (64, 9)),
    "timm_resnet18": (partial(of_timm, "resnet18"), (3, 32, 32)),
    "timm_vit": (partial(of_timm, "vit_tiny_patch16_224", img_size=32, patch_size=8, depth=6), (3, 32, 32)),
}


def sizes(row: str) -> tuple[int, int]:
    """Return the size of a batch and the number of test examples. A client has one batch for each step."""
    return (32, 500) if row in CLASSES else (8, 200)


def examples(row: str) -> tuple[Any, Tensor, int]:
    """Return random inputs, their labels, and how many of them are for training. Texts have 8 to 32 words."""
    batch, tested = sizes(row)
    count, generator = CLIENTS * STEPS * batch + tested, torch.Generator().manual_seed(0)
    if row in CLASSES:
        x = torch.randn(count, *CLASSES[row][1], generator=generator)
    else:
        words = torch.randint(1, WORDS, (count, 32), generator=generator).tolist()
        x = [" ".join(map(str, each[: 8 + each[0] % 25])) for each in words]
    return x, torch.arange(count) % 10, count - tested


def minilm() -> Any:
    """Return a classifier of the size of all-MiniLM-L6-v2. Its weights are random, so that no network is needed."""
    import transformers

    config = transformers.BertConfig(
        vocab_size=WORDS, hidden_size=384, num_hidden_layers=6, intermediate_size=1536, num_labels=10
    )
    return transformers.BertForSequenceClassification(config)


def minilm_tokenizer() -> Any:
    """Return a tokenizer for texts whose words are the numbers of their tokens."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({str(at): at for at in range(WORDS)}, unk_token="0"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0")


def save_minilm(folder: Path) -> None:
    """Write :func:`minilm` and its tokenizer."""
    torch.manual_seed(0)
    minilm().save_pretrained(folder)
    minilm_tokenizer().save_pretrained(folder)


def with_fedsim(row: str, rounds: int, folder: Path, channels_last: bool) -> None:
    """Train with fedsim's defaults, and save the first and the last model, the cohorts and each client's rows."""
    import fedsim
    from fedsim.data.partitions import Natural
    from fedsim.strategies.fedavg import FedAvg

    (x, y, n), batch = examples(row), sizes(row)[0]
    owners = torch.arange(n) // (STEPS * batch)
    if row in CLASSES:
        data, model = fedsim.Dataset(x[:n], y[:n], x[n:], y[n:], 10, train_ids=owners), CLASSES[row][0]
    else:
        from fedsim.problems.huggingface import HuggingFace

        pairs = list(zip(x, y.tolist(), strict=True))
        data = fedsim.Dataset.from_examples(pairs[:n], pairs[n:], clients=owners.tolist())
        model = HuggingFace(str(folder / "minilm"), lora=RANK)
    problem = fedsim.Classification(data, model, Natural(), validation=0, channels_last=channels_last)
    strategy = FedAvg(fedsim.LocalSGD(lr=LR, momentum=MOMENTUM, batch_size=batch, steps=STEPS))
    run = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=CLIENTS, cohort=COHORT)
    cohorts = [each.tolist() for _, each in run.events.query("outcome == 'applied'").groupby("version").client]
    result = {"initial": problem.state_dict(problem.initial()), "model": dict(run.model), "cohorts": cohorts}
    result |= {"rows": [problem.rows(each) for each in range(CLIENTS)], "loss": float(run.metrics.loss.iloc[-1])}
    torch.save(result, folder / "fedsim.pt")


def with_loop(row: str, rounds: int, folder: Path, channels_last: bool) -> None:
    """Train by a hand-written FedAvg, evaluate after each round, and save the last model."""
    (x, y, n), plan = examples(row), torch.load(folder / "plan.pt")
    if row in CLASSES:
        model, at_once = CLASSES[row][0](), 100
    else:
        import peft
        import transformers

        tokenizer, at_once = transformers.AutoTokenizer.from_pretrained(folder / "minilm"), 32
        model = transformers.AutoModelForSequenceClassification.from_pretrained(folder / "minilm")
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=RANK, lora_alpha=2 * RANK))

    def logits(module: nn.Module, rows: Tensor) -> Tensor:
        if row in CLASSES:
            return module(x[rows])
        return module(**tokenizer([x[at] for at in rows.tolist()], padding=True, return_tensors="pt")).logits

    def averaged(module: nn.Module) -> list[Tensor]:
        state = module.state_dict()
        return [state[name] for name, each in plan["initial"].items() if each.is_floating_point()]

    model.load_state_dict(plan["initial"], strict=False)
    if channels_last:
        model, x = model.to(memory_format=torch.channels_last), x.contiguous(memory_format=torch.channels_last)
    local = copy.deepcopy(model).train()
    for tasks in plan["rounds"][:rounds]:
        total = [torch.zeros_like(each) for each in averaged(model)]
        for steps in tasks:
            torch._foreach_copy_(averaged(local), averaged(model))
            optimizer = torch.optim.SGD([each for each in local.parameters() if each.requires_grad], LR, MOMENTUM)
            for rows, seed in steps:
                torch.default_generator.manual_seed(seed)
                optimizer.zero_grad()
                functional.cross_entropy(logits(local, rows), y[rows]).backward()
                optimizer.step()
            torch._foreach_add_(total, averaged(local), alpha=1 / COHORT)
        torch._foreach_copy_(averaged(model), total)
        with torch.no_grad():
            outputs = torch.cat([logits(model.eval(), rows) for rows in torch.arange(n, len(y)).split(at_once)])
    trained = {name: each for name, each in model.state_dict().items() if name in plan["initial"]}
    torch.save({"model": trained, "loss": functional.cross_entropy(outputs, y[n:]).item()}, folder / "loop.pt")


if __name__ == "__main__":
    if "--one-thread" in sys.argv:
        torch.set_num_threads(1)
    program = {"fedsim": with_fedsim, "loop": with_loop}[sys.argv[1]]
    program(sys.argv[2], int(sys.argv[3]), Path(sys.argv[4]), "--channels-last" in sys.argv)
