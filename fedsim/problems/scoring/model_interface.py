"""How the module of a problem is called and what its outputs mean, so that it can be used alone."""

from __future__ import annotations

from dataclasses import dataclass, fields
from datetime import date
from typing import Any

from fedsim.core.errors import ConfigError


@dataclass(frozen=True)
class ModelInterface:
    """Plain data that a run saves beside the encoding of its examples.

    Attributes:
        outputs: number of outputs for one example or position.
        batch: number of examples that are evaluated at once.
        takes_integers: whether whole numbers are passed as they are, as for an embedding.
        keyword, unused, labels, output: see :class:`~fedsim.problems.torch_modules.calls.ModuleCall`.
        single_output, classes_first: see :class:`~fedsim.problems.scoring.predictions.Predictions`.
        has_user_loss: whether the loss is a function of the user, which may take probabilities.
        is_personal: whether each client has its own values of some parameters or running statistics.
        is_lazy: whether batches were made of single examples.
        has_collate: whether a function of the user made them.
        features: keys of the inputs in examples that are mappings; None for all but the label.
        pretrained_on: ``texts``, ``tokens`` or ``images`` for a model of ``model=huggingface``; otherwise empty.
        texts: number of texts in an example of such a model.
        is_parity: whether the model is that of ``problem=logistic``, which tells odd classes from even ones.
        hub_name, hub_commit: the model on the hub and its commit; empty for other models.
        absent_clients: with ``partition=natural``, the numbers that are both the id of a client in the run and the name
            of a client in the data who is not in the run. None if they are unknown.
        image_size: height and width to which a model of ``model=huggingface`` resizes images; empty if it does not,
            or takes the size of its configuration.
        task: ``answers``, ``chat`` or ``tags`` for a model of ``model=huggingface``; empty for other data.
        matches_head: whether such a model keeps a trained head by the names of the classes.
        template_date: the day that its chat template gets for today, such as ``2024-07-26``; empty for other models.
    """

    outputs: int = 1
    batch: int = 500
    takes_integers: bool = False
    keyword: str | None = None
    unused: tuple[str, ...] = ()
    labels: str | None = None
    single_output: str = "logit"
    classes_first: bool = False
    has_user_loss: bool = False
    is_personal: bool = False
    is_lazy: bool = False
    has_collate: bool = False
    features: tuple[str, ...] | None = None
    pretrained_on: str = ""
    texts: int = 0
    is_parity: bool = False
    hub_name: str = ""
    hub_commit: str = ""
    absent_clients: tuple[int, ...] | None = None
    image_size: tuple[int, ...] = ()
    task: str = ""
    matches_head: bool = False
    template_date: str = ""
    output: int | str | None = None

    def _hashed(self) -> dict[str, Any]:
        """The attributes that :func:`~fedsim.content_sha256` takes with other values."""
        return {"absent_clients": None, "image_size": None}

    @classmethod
    def from_json(cls, content: Any, where: str) -> ModelInterface:
        """Return the interface whose attributes are in a mapping.

        Raises:
            ConfigError: if there is none; the message begins with ``where``.
        """
        if not isinstance(content, dict):
            raise ConfigError(f"{where}: is damaged, it does not describe the model")
        values: dict[str, Any] = {}
        for each in fields(cls):
            value: Any = content.get(each.name, each.default)
            value = tuple(value) if isinstance(value, list) else value
            optional = type(None), str, int if each.name == "output" else tuple
            allowed = optional if each.default is None else (type(each.default),)
            if type(value) not in allowed or (each.name in ("outputs", "batch") and value < 1):
                raise ConfigError(f"{where}: is damaged, {each.name} is {value!r}")
            values[each.name] = value
        try:
            date.fromisoformat(values["template_date"] or "2000-01-01")
        except ValueError:
            raise ConfigError(f"{where}: is damaged, template_date is {values['template_date']!r}") from None
        return cls(**values)
