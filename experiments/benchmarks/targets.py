"""The target speeds of fedsim, and the check of measured results against them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

GATE = 0.6
"""The long benchmark fails if less than this share of a target is reached. Other programs may slow the machine down."""


@dataclass(frozen=True)
class Target:
    """A target for one result.

    Attributes:
        key: name of the result.
        what: description for tables.
        value: the target.
        unit: of the value, for tables.
        maximum: True if the result must be at most the target, False if at least.
    """

    key: str
    what: str
    value: float
    unit: str = ""
    maximum: bool = False

    def share(self, result: float) -> float:
        """Return how much of the target a result reaches; 1 or more if it meets the target."""
        return self.value / result if self.maximum else result / self.value


SPEEDS = {
    "W1a": 4.5, "W1c": 2.3, "W1b": 1.8, "W2a": 1.35, "W2b": 1.2, "W3": 4.0, "momentum": 2.2, "scaffold": 2.0,
    "scaffold_m": 2.0, "fedadmm": 2.0, "fedsam": 1.8, "dfedsam_mgs": 1.8, "adam": 1.3, "lenet": 1.2, "W4": 2.0,
}  # fmt: skip
"""Speed per core of one process, relative to the naive loop of the same method, by workload."""

OWN_SPEEDS = {
    "own_cnn": 2.0, "own_mlp": 3.0, "resnet_gn": 2.0, "resnet_bn": 2.0, "frozen": 4.0, "lstm": 1.0, "transformer": 1.0,
    "cnn_bn": 1.5, "cnn_gn": 1.5, "wide_bn": 1.3, "wide_gn": 1.3, "resnet_7x7": 1.6, "vgg": 1.7,
}  # fmt: skip
"""The same for people's own models, relative to a loop with ``torch.optim``."""

CLIPPED_SPEEDS = {"FedAvg": 1.0, "FedSAM": 1.0, "SCAFFOLD-M": 1.1, "FedADMM": 1.1}
"""The same for ResNet-18 with weight decay and clipping."""

FINETUNING_SPEEDS = {
    "minilm_steps": 1.6, "smollm_steps": 1.6, "smollm_evaluation": 1.5, "minilm_run": 1.3, "smollm_run": 1.3,
    "vit_steps": 0.95, "roberta_steps": 0.95, "t5_steps": 0.95, "long_steps": 0.95, "full_steps": 0.95,
}  # fmt: skip
"""The same for pretrained models, relative to a loop with transformers and peft."""

AMD_SPEEDS = {
    "minilm_steps": 2.5, "smollm_steps": 2.5, "smollm_evaluation": 2.5, "minilm_run": 2.0, "smollm_run": 2.0,
    "vit_steps": 1.5,
}  # fmt: skip
"""The targets that replace these on AMD processors with AVX-512, where fedsim has faster products than torch."""

SERVER_METHODS = ("fedavg", "fedau", "fedbuff", "scaffold_m", "fedadmm", "afa_cd", "afa_cs", "fedcompass")
"""Methods whose memory with a large model is compared with what their algorithms need."""

TARGETS = (
    *(Target(name, f"{name} inline, speed per core", speed, "x naive") for name, speed in SPEEDS.items()),
    *(Target(name, f"{name} inline, speed per core", speed, "x plain") for name, speed in OWN_SPEEDS.items()),
    *(Target(name, f"{name}, speed per core", speed, "x loop") for name, speed in FINETUNING_SPEEDS.items()),
    *(Target(f"{x} amd", f"{x} on AMD with AVX-512, per core", speed, "x loop") for x, speed in AMD_SPEEDS.items()),
    Target("private", "DP-SGD on an MLP, speed per core", 2.0, "x Opacus"),
    Target("W1a ray", "W1a, Ray with 2 workers against 1, wall", 1.7, "x"),
    Target("W2a ray", "W2a, Ray with 2 workers against 1, wall", 1.7, "x"),
    Target("W2b ray", "W2b, Ray with 2 workers against 1, wall", 1.7, "x"),
    Target("W3 ray memory", "W3, memory of two Ray workers beyond one process", 1.5, "GB", maximum=True),
    Target("asynchronous", "FedBuff's samples per second against FedAvg's, W1a, 50 in flight", 0.8, "x"),
    Target("workers busy", "16 workers, least share of the possible busy workers", 85.0, "%"),
    Target("workers used", "16 workers, least share of the training that is used", 90.0, "%"),
    Target("link", "a round of 10,000 devices through a shared link", 5.0, "CPU s", maximum=True),
    Target("link growth", "the same with ten times the devices", 10.0, "x", maximum=True),
    Target("million", "a million clients, peak memory", 2.0, "GB", maximum=True),
    Target("start", "`fedsim run rounds=1`, the whole command", 6.0, "s", maximum=True),
    Target("machine cnn", "`fedsim run model=cnn` on all cores, wall", 1.8, "x loop"),
    Target("machine mlp", "`fedsim run model=mlp` on all cores, wall", 1.7, "x loop"),
    Target("wall_resnet20", "a class with ResNet-20 on all cores, wall", 1.5, "x loop"),
    Target("wall_signals", "a class with Conv1d and dropout on all cores, wall", 1.2, "x loop"),
    Target("wall_lstm", "a class with an LSTM on all cores, wall", 1.6, "x loop"),
    Target("wall_timm_resnet18", "timm's ResNet-18 on all cores, wall", 1.3, "x loop"),
    Target("wall_timm_vit", "a small ViT of timm on all cores, wall", 1.3, "x loop"),
    Target("wall_minilm", "MiniLM with LoRA on all cores, wall", 1.2, "x loop"),
    Target("last_resnet20", "ResNet-20 with channels last on all cores, wall", 1.5, "x default loop"),
    Target("last_mobilenet", "MobileNetV2 with channels last on all cores, wall", 1.5, "x default loop"),
    Target("resnet fedavg", "ResNet-18, FedAvg, cohorts of 10 and 40", 10.0, "copies", maximum=True),
    Target("resnet fedbuff", "ResNet-18, FedBuff, with three versions in flight", 13.0, "copies", maximum=True),
    Target("resnet scaffold", "ResNet-18, SCAFFOLD, 100 clients seen, budget of 1 GB", 2.0, "GB", maximum=True),
    Target("resnet adamw", "ResNet-18 with AdamW, processor time", 1.3, "x plain", maximum=True),
    *(Target(f"{x} memory", f"{x}, 100 clients, peak memory", 1.0, "x target", maximum=True) for x in SERVER_METHODS),
    Target("gossip copies", "DFedSAM-MGS's gossip, 100 peers, peak memory", 230.0, "copies", maximum=True),
    Target("gossip passes", "the same, time outside the pool per update", 40.0, "passes", maximum=True),
    Target("estimate", "the estimate of memory against the peak, largest deviation", 25.0, "%", maximum=True),
    *(Target(f"{x} clipped", f"CIFAR-10 study, steps of {x}", speed, "x plain") for x, speed in CLIPPED_SPEEDS.items()),
    Target("augmented", "LeNet with crops and flips, speed per core", 3.0, "x plain"),
    Target("subnormals", "an LSTM on long windows, processor time", 1.2, "x flushing", maximum=True),
    Target("SCAFFOLD-M task", "CIFAR-10 study, a tiny task of SCAFFOLD-M", 3.0, "x FedAvg", maximum=True),
    Target("FedADMM task", "CIFAR-10 study, a tiny task of FedADMM", 3.0, "x FedAvg", maximum=True),
    Target("online gossip", "CIFAR-10 study, the server in a round of DFedSAM-MGS", 6.7, "s", maximum=True),
    Target("announced", "CIFAR-10 study, peak memory against the announcement", 25.0, "%", maximum=True),
    Target("reserve", "CIFAR-10 study, the reserve on disk", 1.0, "GB", maximum=True),
    Target("distilgpt2 memory", "distilgpt2 with LoRA, growth of the peak", 500.0, "MB", maximum=True),
    Target("distilgpt2 file", "distilgpt2 with LoRA, size of the model file", 1.01, "x adapter", maximum=True),
    Target("study", "a study of 40 short runs, processor time", 1.4, "x script", maximum=True),
    Target("study start", "the same study, until its first run begins", 0.36, "x script", maximum=True),
    Target("study again", "the same study, repeated when it is finished", 0.42, "x script", maximum=True),
    Target("task with host", "the fixed time of a task with --host", 0.6, "x 0.14.0", maximum=True),
    Target("image folder", "lazy folders, memory for 20,000 images against 2,000", 1.2, "x", maximum=True),
)

KEYS = {target.key for target in TARGETS}


def missed(results: Mapping[str, float], share: float = GATE) -> list[str]:
    """Return a line for each target of which less than ``share`` was reached.

    Args:
        results: measured values by key.
        share: the required share.

    Raises:
        KeyError: for a result without a target.
    """
    known = {target.key: target for target in TARGETS}
    lines = []
    for key, result in results.items():
        target = known[key]
        if not target.share(result) >= share:  # written like this, because NaN must fail, too
            reached = f"{target.share(result):.0%} of the target {target.value:g}"
            lines.append(f"{target.what}: {result:.4g} {target.unit} is {reached}")
    return lines
