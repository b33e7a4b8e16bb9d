"""Lets Hydra read each of fedsim's files once, and merge each combination of them once.

This helps where ``shared_choices`` cannot: in sweeps, and with overrides for Hydra itself. Hydra still parses, checks
and applies all overrides. Nothing is kept that depends on a file of a test.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Sequence
from typing import Any

import pytest
from hydra._internal import config_loader_impl, defaults_list
from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra._internal.config_repository import ConfigRepository
from hydra._internal.defaults_list import Overrides
from hydra.core.override_parser.types import Override, OverrideType
from omegaconf.base import Metadata

from fedsim.configuration.choices import CONFIG_MODULE
from support.shared_choices import is_ours


def _has_usual_sources(repo: Any) -> bool:
    sources = [(each.scheme(), each.path) for each in repo.get_sources()]
    return ("pkg", CONFIG_MODULE) in sources and all(scheme != "file" for scheme, _ in sources)


def _is_installed(path: str) -> bool:
    group, _, name = path.removesuffix(".yaml").rpartition("/")
    return path.startswith("hydra/") or is_ours(group, name)


def _copy_metadata(metadata: Metadata, memo: dict[int, Any]) -> Metadata:
    """As the generic deep copy, which takes most of the time to copy a configuration. Other fields are immutable."""
    copied = object.__new__(type(metadata))
    vars(copied).update(vars(metadata), flags=dict(metadata.flags or {}))
    cached = metadata.resolver_cache
    copied.resolver_cache = copy.deepcopy(cached, memo) if cached else cached.copy()
    return copied


def share_stages(patch: pytest.MonkeyPatch) -> None:
    """Replace three stages of Hydra's composition by versions that keep their results."""
    read, list_defaults = ConfigRepository.load_config, config_loader_impl.create_defaults_list
    merge = ConfigLoaderImpl._compose_config_from_defaults_list
    map_choices = defaults_list._create_interpolation_map
    files: dict[str, Any] = {}
    lists: dict[tuple[Any, ...], Any] = {}
    merged: dict[int, Any] = {}  # by the id of the defaults in `lists`

    def read_once(repo: ConfigRepository, config_path: str) -> Any:
        if not (_is_installed(config_path) and _has_usual_sources(repo)):
            return read(repo, config_path)
        if config_path not in files:
            files[config_path] = read(repo, config_path)
        return copy.deepcopy(files[config_path])

    def list_once(repo: Any, overrides_list: Sequence[Override], **more: Any) -> Any:
        values = Overrides(repo, list(overrides_list)).config_overrides
        chosen = [each for each in overrides_list if not each.is_sweep_override() and each not in values]
        paths = [f"{each.get_key_element()}/{each.value()}" for each in chosen]
        plain = all(each.type is OverrideType.CHANGE for each in chosen) and all(map(_is_installed, paths))
        if not (plain and _has_usual_sources(repo)):
            return list_defaults(repo=repo, overrides_list=overrides_list, **more)
        key = (*paths, *more.items())
        if key not in lists:
            lists[key] = list_defaults(repo=repo, overrides_list=overrides_list, **more)
            merged[id(lists[key].defaults)] = None
        return dataclasses.replace(lists[key], config_overrides=values)

    def merge_once(loader: ConfigLoaderImpl, defaults: Any, repo: Any) -> Any:
        if id(defaults) not in merged:
            return merge(loader, defaults, repo)
        if merged[id(defaults)] is None:
            merged[id(defaults)] = merge(loader, defaults, repo)
        return copy.deepcopy(merged[id(defaults)])

    def choices_if_needed(overrides: Any, defaults: Any, self_added: bool) -> Any:
        """Hydra makes this map for each file, in a quarter of its time. Only defaults with ``${...}`` read it."""
        return map_choices(overrides, defaults, self_added) if any(one.is_interpolation() for one in defaults) else None

    for each in (read_once, list_once, merge_once):  # they stand for Hydra, so messages must not call them the user's
        each.__code__ = each.__code__.replace(co_filename="<shared stages>")
    patch.setattr(Metadata, "__deepcopy__", _copy_metadata, raising=False)
    patch.setattr(defaults_list, "_create_interpolation_map", choices_if_needed)
    patch.setattr(ConfigRepository, "load_config", read_once)
    patch.setattr(config_loader_impl, "create_defaults_list", list_once)
    patch.setattr(ConfigLoaderImpl, "_compose_config_from_defaults_list", merge_once)
