"""Rejects a model whose settings would make peft or transformers import code, also without ``trust_remote_code``.

Which settings do so depends on the release of these libraries, so their own checks are not enough.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError, error_text
from fedsim.problems.pretrained.hub import quietly

ADAPTER_KEYS = frozenset(
    (
        "peft_type", "peft_version", "task_type", "auto_mapping", "base_model_name_or_path", "revision",
        "target_modules", "target_parameters", "exclude_modules", "feedforward_modules", "modules_to_save",
        "layers_pattern", "trainable_token_indices", "bias", "init_lora_weights", "init_weights",
        "loftq_config", "eva_config", "corda_config", "astra_config", "lora_ga_config", "velora_config",
        "monteclora_config", "arrow_config", "kasa_config", "use_bdlora", "target_svd_config",
        "ab_svd_init", "act_fn", "config_A_B", "config_C", "config_D_E", "decomposition_method", "mask_type",
        "poly_type", "psoft_svd", "variant", "wavelet_family",
    )
)  # fmt: skip
"""The settings of adapters that may have texts, besides patterns by layer. They name layers or variants of a method."""


def reject_named_code(name: str, revision: str | None) -> None:
    """Check ``config.json`` and ``adapter_config.json`` of a folder or of a model on the hub.

    Raises:
        ConfigError: naming the first setting that may run code.
    """
    from transformers import PreTrainedConfig
    from transformers.utils import find_adapter_config_file

    with quietly():
        try:
            # This follows `configuration_files` to the file that transformers will read.
            config = PreTrainedConfig.get_config_dict(name, revision=revision)[0]
        except (OSError, TypeError, ValueError):  # loading the model reports the file that is missing or damaged
            config = {}
        try:
            file = find_adapter_config_file(name, revision=revision)
            adapters = {} if file is None else dict(json.loads(Path(file).read_bytes()))
        except (OSError, TypeError, ValueError) as error:
            reason = error_text(error).strip().partition("\n")[0]
            raise ConfigError(f"model.name={name}: adapter_config.json cannot be read ({reason}); replace it") from None
    for where, keys in (("config.json", _code_of_model(config)), ("adapter_config.json", _code_of_adapters(adapters))):
        if (key := next(keys, None)) is not None:
            raise ConfigError(
                f"model.name={name}: {key!a:.60} in its {where} may run code; remove this setting, or if you trust "
                "the model, train it with model.trust_remote_code=true"
            )


def _code_of_model(config: Any) -> Iterator[str]:
    """Yield the settings, at any depth, that name a kernel on the hub, or that allow the code of another model."""
    if not isinstance(config, Mapping):
        return
    for key, value in config.items():
        if (key == "trust_remote_code" and value) or ("_implementation" in key and _is_on_the_hub(str(value))):
            yield key
        yield from _code_of_model(value)


def _is_on_the_hub(implementation: str) -> bool:
    """Return whether transformers would download a kernel. It does so for flash attention that is not installed."""
    falls_back = "flash" in implementation and find_spec("kernels") is not None and find_spec("flash_attn") is None
    return falls_back or "/" in implementation


def _code_of_adapters(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the settings that may name a module, or other adapters. Numbers and truth values name nothing."""
    for key, value in config.items():
        if key == "megatron_config":  # with any value, peft imports the module `megatron_core`
            is_plain = not value
        elif key == "megatron_core":
            is_plain = value in (None, "megatron.core")  # peft saves its default
        else:
            is_plain = key in ADAPTER_KEYS or not _has_text(value)
        if not is_plain:
            yield key


def _has_text(value: Any) -> bool:
    """Return whether a value of JSON has a text. The keys of a mapping, such as the layers of ranks, do not count."""
    items = value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()
    return isinstance(value, str) or any(map(_has_text, items))
