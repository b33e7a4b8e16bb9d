"""Identifies the data of a subclass with its own ``prepare``. ``base`` is ``Problem``, whose file imports this one."""

from typing import Any

from fedsim.core.errors import error_text, warn_once
from fedsim.core.user_code.introspection import is_fedsim


def reset_data_declarations(cls: Any, base: Any) -> None:
    """Give a user's class the defaults of ``base`` for what it has not stated again since it overrode ``prepare``."""
    if is_fedsim(cls.__module__):
        return
    since_prepare: set[str] = set()
    for each in cls.__mro__:
        since_prepare |= vars(each).keys()
        if "prepare" in since_prepare:
            break
    if is_fedsim(each.__module__):
        return
    if "data_sha256" not in since_prepare and cls.data_sha256 is not base.data_sha256:
        cls._base_data = cls.data_sha256, cls.data_depends_on_seed
    for name in {"data_depends_on_seed", "data_sha256"} - since_prepare:
        setattr(cls, name, vars(base)[name])


def data_of_base(problem: Any, base: Any) -> tuple[str, bool] | None:
    """Return the hash of the data as a base class has prepared them, and whether they depend on the seed.

    The result is None unless a subclass with its own ``prepare`` has lost the ``data_sha256`` of this base class.
    """
    declared = getattr(type(problem), "_base_data", None)
    if not declared or type(problem).data_sha256 is not base.data_sha256:
        return None
    data_sha256, depends_on_seed = declared
    return data_sha256(problem), depends_on_seed


def default_data_sha256(problem: Any, base: type) -> str:
    """Return the hash of a problem's arrays; without its model, if a base class has prepared both."""
    from fedsim.data.hashing import _sha256_without, content_sha256

    of_base = data_of_base(problem, base)
    if of_base is None:
        return content_sha256(problem)
    # A model is no data, and differs in a resumed run: in the numbers of its hooks, and in what the run recorded.
    module = problem.loaded_module(problem.initial())
    model = [getattr(problem, "model", None)]
    if module is not None:
        model.extend(module.modules())
    try:
        return _sha256_without(problem, model)
    except Exception as error:  # such as for a sparse tensor
        warn_once(
            f"problem: the attributes of {type(problem).__name__} cannot be hashed ({error_text(error)}), so changes "
            "of the data in its prepare are not noticed; give it a method data_sha256"
        )
        return of_base[0]
