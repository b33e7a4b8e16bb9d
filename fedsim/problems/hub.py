"""Loads models and tokenizers of Hugging Face, and turns the errors and reports of its libraries into single lines."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError, error_text


def check_installed(*packages: str) -> None:
    """Reject ``model=huggingface`` if one of these packages is missing. Nothing is imported, which takes seconds."""
    for package in packages:
        if find_spec(package) is None:
            raise ConfigError(f"model=huggingface: needs the package {package}: pip install 'fedsim-ray[huggingface]'")


@contextmanager
def quietly() -> Iterator[None]:
    """A context without the progress bars, reports of new weights and warnings of retries that the libraries print."""
    from transformers.utils import logging as reports

    loggers = [logging.getLogger(name) for name in ("transformers", "huggingface_hub")]
    levels, has_bars = [each.level for each in loggers], reports.is_progress_bar_enabled()
    for each in loggers:
        each.setLevel(logging.CRITICAL)
    reports.disable_progress_bar()
    try:
        yield
    finally:
        for each, level in zip(loggers, levels, strict=True):
            each.setLevel(level)
        if has_bars:
            reports.enable_progress_bar()


def load(auto_class: str, name: str, **options: Any) -> Any:
    """Return ``transformers.<auto_class>.from_pretrained(name, **options)``.

    Raises:
        ConfigError: if this fails.
    """
    import transformers

    try:
        with quietly():
            return getattr(transformers, auto_class).from_pretrained(name, **options)
    except Exception as error:  # the libraries raise many types of errors
        raise ConfigError(f"model.name={name}: {_reason(auto_class, name, error)}") from error


def image_settings(name: str, revision: str | None) -> dict[str, Any]:
    """Return the content of a model's ``preprocessor_config.json``; empty if it has none.

    The file is read directly, because the image processors of transformers may need torchvision.
    """
    from transformers.utils import cached_file

    try:
        with quietly():
            return dict(json.loads(Path(cached_file(name, "preprocessor_config.json", revision=revision)).read_text()))
    except (OSError, TypeError, ValueError):
        return {}


def _reason(auto_class: str, name: str, error: BaseException) -> str:
    """Return why a model cannot be loaded, and the remedy."""
    causes = [error]
    while (cause := causes[-1].__cause__ or causes[-1].__context__) is not None and cause not in causes:
        causes.append(cause)
    kinds = {kind.__name__ for each in causes for kind in type(each).__mro__}
    statuses = {getattr(getattr(each, "response", None), "status_code", None) for each in causes}
    text = error_text(error).strip().partition("\n")[0]
    if "trust_remote_code" in str(error):
        return "needs code from its repository; if you trust this code, add model.trust_remote_code=true"
    if "Unrecognized configuration class" in text:
        return f"does not suit these data, transformers has no {auto_class} for it"
    if auto_class == "AutoTokenizer" and "Couldn't instantiate" in text:
        return "has no tokenizer that can be loaded; choose a model for texts, or save its tokenizer in its folder"
    if "RevisionNotFoundError" in kinds:
        return "has no such revision; check model.revision"
    if auto_class == "AutoConfig" and not Path(name).is_dir():
        if "HFValidationError" in kinds or statuses & {401, 403, 404}:
            return "is no folder, and no model on the hub that you may read; check the name, or run `hf auth login`"
        if kinds & {"LocalEntryNotFoundError", "OfflineModeIsEnabled", "TransportError"}:
            return "is not downloaded yet, and the hub cannot be reached; connect to the network, or give a folder"
    return f"cannot be loaded by {auto_class} ({text})"
