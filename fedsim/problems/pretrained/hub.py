"""Loads models and tokenizers of Hugging Face, and turns the errors and reports of its libraries into single lines."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError, FedsimError, error_text, warn_once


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


@contextmanager
def in_one_line(subject: str, remedy: str) -> Iterator[None]:
    """A context that turns any error of transformers or peft into a :class:`ConfigError` about ``subject``."""
    try:
        yield
    except (FedsimError, MemoryError):
        raise
    except Exception as error:  # the libraries raise many types of errors
        raise ConfigError(f"{subject} ({error_text(error)}); {remedy}") from error


def load(auto_class: str, name: str, **options: Any) -> Any:
    """Return ``transformers.<auto_class>.from_pretrained(name, **options)``.

    Raises:
        ConfigError: if this fails.
    """
    import transformers

    if auto_class.startswith("AutoModel"):  # from 5.27 on, it would download kernels that no run pins or records
        options["use_kernels"] = False
    try:
        with quietly():
            return getattr(transformers, auto_class).from_pretrained(name, **options)
    except Exception as error:  # the libraries raise many types of errors
        raise ConfigError(f"model.name={name}: {_reason(auto_class, name, error, options.get('revision'))}") from error


def is_commit(revision: Any) -> bool:
    """Return whether a revision is the hash of a commit, which unlike a branch or a tag never moves."""
    return isinstance(revision, str) and re.fullmatch(r"[0-9a-f]{40}", revision) is not None


def commit_of(name: str, revision: str | None) -> str | None:
    """Return the commit that a revision of a model on the hub is now; None for a folder.

    Raises:
        ConfigError: if the model's configuration cannot be downloaded.
    """
    from transformers.utils import cached_file

    if Path(name).is_dir():
        return None
    try:
        with quietly():
            file = cached_file(name, "config.json", revision=revision)
    except Exception as error:  # the libraries raise many types of errors
        raise ConfigError(f"model.name={name}: {_reason('AutoConfig', name, error, revision)}") from error
    folder = Path(file or "").parent.name  # the cache has a folder for each commit
    return folder if is_commit(folder) else None


def optional_file(name: str, revision: str | None, file: str, otherwise: str) -> Path | None:
    """Return the path of a file that a model need not have; None if it has none.

    transformers takes a failed download of such a file for its absence, and goes on with defaults.

    Args:
        name: a name on the hub, or a folder.
        revision: the revision on the hub.
        file: the name of the file.
        otherwise: what happens without the file, for the warning if the hub is switched off.

    Raises:
        ConfigError: if the download fails.
    """
    import huggingface_hub

    if Path(name).is_dir():
        return path if (path := Path(name, file)).is_file() else None
    cached = huggingface_hub.try_to_load_from_cache(name, file, revision=revision)
    if cached is not None and is_commit(revision):
        return Path(cached) if isinstance(cached, str) else None  # the cache also records that a file does not exist
    try:
        with quietly():
            return Path(huggingface_hub.hf_hub_download(name, file, revision=revision))
    except Exception as error:  # the libraries raise many types of errors
        kinds = _kinds(error)
        if "EntryNotFoundError" in kinds and "LocalEntryNotFoundError" not in kinds:
            return None
        if "OfflineModeIsEnabled" in kinds:
            warn_once(
                f"model.name={name}: {file} is not downloaded, and HF_HUB_OFFLINE is set, so {otherwise}; if the model "
                "has this file, run once with the network"
            )
            return None
        text = error_text(error).strip().partition("\n")[0]
        reason = _gated(name) if "GatedRepoError" in kinds else f"the download of {file} failed ({text}); try again"
        raise ConfigError(f"model.name={name}: {reason}") from error


def image_settings(name: str, revision: str | None) -> dict[str, Any]:
    """Return the content of a model's ``preprocessor_config.json``; empty if it has none.

    The file is read directly, because the image processors of transformers may need torchvision.

    Raises:
        ConfigError: if the file cannot be downloaded or read.
    """
    otherwise = "images are scaled by the mean and deviation of the data, and may not get the model's size"
    path = optional_file(name, revision, "preprocessor_config.json", otherwise)
    try:
        return {} if path is None else dict(json.loads(path.read_text()))
    except (OSError, TypeError, ValueError) as error:
        raise ConfigError(
            f"model.name={name}: {path} cannot be read ({error_text(error)}); replace it, or set data.mean, "
            "data.std and model.size"
        ) from None


def _causes(error: BaseException) -> list[BaseException]:
    causes = [error]
    while (cause := causes[-1].__cause__ or causes[-1].__context__) is not None and cause not in causes:
        causes.append(cause)
    return causes


def _kinds(error: BaseException) -> set[str]:
    """Return the names of the classes and base classes of an error and its causes."""
    return {kind.__name__ for each in _causes(error) for kind in type(each).__mro__}


def _gated(name: str) -> str:
    return (
        f"is gated; accept its conditions at https://huggingface.co/{name}, and run `hf auth login` with that account"
    )


def _reason(auto_class: str, name: str, error: BaseException, revision: str | None = None) -> str:
    """Return why a model cannot be loaded, and the remedy."""
    causes, kinds = _causes(error), _kinds(error)
    statuses = {getattr(getattr(each, "response", None), "status_code", None) for each in causes}
    text = error_text(error).strip().partition("\n")[0]
    if "GatedRepoError" in kinds:
        return _gated(name)
    if "trust_remote_code" in str(error):
        return "needs code from its repository; if you trust this code, add model.trust_remote_code=true"
    if "Unrecognized configuration class" in text:
        return f"does not suit these data, transformers has no {auto_class} for it"
    if auto_class == "AutoTokenizer" and "Couldn't instantiate" in text:
        return "has no tokenizer that can be loaded; choose a model for texts, or save its tokenizer in its folder"
    if "RevisionNotFoundError" in kinds:
        if is_commit(revision):
            return f"has no commit {revision}, which model.revision or the stored run names; give a folder with it"
        return "has no such revision; check model.revision"
    if auto_class == "AutoConfig" and not Path(name).is_dir():
        if "HFValidationError" in kinds or statuses & {401, 403, 404}:
            return "is no folder, and no model on the hub that you may read; check the name, or run `hf auth login`"
        if kinds & {"LocalEntryNotFoundError", "OfflineModeIsEnabled", "TransportError"}:
            what = f"its commit {revision} is" if is_commit(revision) else "is"
            return f"{what} not downloaded yet, and the hub cannot be reached; connect to the network, or give a folder"
    return f"cannot be loaded by {auto_class} ({text})"
