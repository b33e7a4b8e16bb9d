"""The models that can be chosen by name in ``model=``. They build torch modules for the shape of the data.

A problem calls ``build()`` once, when a run is prepared. Weights have torch's default initialisation. They depend on
the run's seed, because the problem seeds torch's generator before the call.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn
from torch.nn.functional import gelu, relu
from typing_extensions import override

from fedsim.core.checks import check_bool, check_choice, check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.settings.arguments import Recorded
from fedsim.data.dataset import Dataset


@runtime_checkable
class Model(Protocol):
    """Builds a torch module for examples of a given shape.

    A model may also have a method ``check(data)``, which rejects unsuitable data. It is called before ``build``.
    """

    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        """Return a new module that computes outputs ``[n, outputs]`` of examples ``[n, *shape]``.

        Raises:
            ConfigError: if the model cannot take examples of this shape.
        """
        ...


MOST_ARCHITECTURES = 256
"""Each architecture is built, traced and checked before the run, and is evaluated in every round."""


class Architectures(Recorded, Model):
    """Several models in one run, of which each client trains one. They are numbered from 0.

    Args:
        models: the list of models. On the command line an entry is a name, such as ``lenet``, or has settings, as in
            ``{model:mlp,hidden:32}``.
        assign: ``speed`` gives each model to equally many clients, and larger models to faster devices. A list has the
            number of each client's model, and is repeated if it is shorter than the clients.
    """

    def __init__(self, models: Sequence[Any] | None = None, assign: list[int] | str = "speed") -> None:
        if not isinstance(models, (list, tuple)) or not models:
            raise ConfigError(f"models={'null' if models is None else models}: must be a list, such as [mlp,lenet]")
        if len(models) > MOST_ARCHITECTURES:
            raise ConfigError(
                f"models: has {len(models):,} entries, and must have at most {MOST_ARCHITECTURES}; list each model "
                "once, and give it to its clients by assign"
            )
        for each in models:
            if isinstance(each, Architectures) or hasattr(each, "tokenized"):
                raise ConfigError(f"models: {type(each).__name__} cannot be one of several; give modules or classes")
            if not (isinstance(each, Model) or callable(each)):
                raise ConfigError(
                    f"models: {each!r} must be a torch module, a function that makes one, or have build()"
                )
        self.models = list(models)
        self.assign: list[int] | str = "speed"
        if isinstance(assign, str):
            check_choice("assign", assign, ("speed",))
        elif not (numbers := [check_int("assign", each, maximum=len(models) - 1) for each in assign]):
            raise ConfigError("assign=[]: must be speed, or the number of each client's model, such as [0,1]")
        else:
            self.assign = numbers

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        raise ConfigError("model=architectures: this problem needs one model; take classification or regression")


MAXIMUM_UNITS = 10**6
"""Maximum number of units of a layer; the weights of a larger layer would take gigabytes."""


class Logistic(Recorded, Model):
    """Multinomial logistic regression: one linear layer."""

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(prod(shape), outputs))


class Mlp(Recorded, Model):
    """Fully connected layers with ReLU between them.

    Args:
        hidden: number of units of the hidden layer, or a list with the number for each hidden layer.
        batch_norm: whether BatchNorm follows each hidden layer.
        dropout: probability that the output of a hidden unit is set to 0 in a training step, in [0, 1).
    """

    def __init__(self, hidden: list[int] | int = 200, batch_norm: bool = False, dropout: float = 0.0) -> None:
        widths = list(hidden) if isinstance(hidden, Sequence) and not isinstance(hidden, str) else [hidden]
        if not widths:
            raise ConfigError("hidden=[]: give at least one layer's units, or use model=logistic")
        self.hidden = [check_int("hidden", width, minimum=1, maximum=MAXIMUM_UNITS) for width in widths]
        self.batch_norm = check_bool("batch_norm", batch_norm)
        self.dropout = check_number("dropout", dropout, minimum=0, below=1)

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        layers: list[nn.Module] = [nn.Flatten()]
        width = prod(shape)
        for units in self.hidden:
            layers += [nn.Linear(width, units), *([nn.BatchNorm1d(units)] if self.batch_norm else []), nn.ReLU()]
            if self.dropout:
                layers.append(nn.Dropout(self.dropout))
            width = units
        return nn.Sequential(*layers, nn.Linear(width, outputs))


class GeneratedMlp(Recorded, Model):
    """An MLP with one hidden layer, whose weights are computed by a second network, the hypernetwork.

    The hypernetwork is trained, and with it the vector that is its input (the *embedding*), and the output layer of the
    MLP. The names of the last two begin with ``own.``. With ``problem.private=own.*`` they stay at the clients, and
    only the hypernetwork is sent, as in HyperFL (arXiv:2412.07187).

    HyperFL is meant to prevent the reconstruction of examples from updates. After a single local step, this is still
    possible: the update of the hypernetwork's last bias contains the gradient of the hidden layer, from which
    ``fedsim.inversion`` finds the example.

    Args:
        hidden: number of units of the hidden layer.
        embedding: length of the embedding.
        units: number of hidden units of the hypernetwork.
    """

    def __init__(self, hidden: int = 32, embedding: int = 64, units: int = 128) -> None:
        self.hidden = check_int("hidden", hidden, minimum=1, maximum=MAXIMUM_UNITS)
        self.embedding = check_int("embedding", embedding, minimum=1, maximum=MAXIMUM_UNITS)
        self.units = check_int("units", units, minimum=1, maximum=MAXIMUM_UNITS)

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        return _GeneratedMlp(prod(shape), self.hidden, outputs, self.embedding, self.units)


class _OwnParameters(nn.Module):
    """The output layer and the embedding, which clients of HyperFL do not send."""

    def __init__(self, hidden: int, outputs: int, embedding: int) -> None:
        super().__init__()
        self.head = nn.Linear(hidden, outputs)
        self.embedding = nn.Parameter(torch.randn(embedding))


class _GeneratedMlp(nn.Module):
    def __init__(self, inputs: int, hidden: int, outputs: int, embedding: int, units: int) -> None:
        super().__init__()
        self.weight_shape = hidden, inputs
        usual_layer = nn.Linear(inputs, hidden)
        last = nn.Linear(units, hidden * (inputs + 1))
        with torch.no_grad():  # so that the hidden layer begins near torch's usual initial weights
            last.bias.copy_(torch.cat([usual_layer.weight.flatten(), usual_layer.bias]))
            last.weight.mul_(0.1)
        self.generator = nn.Sequential(nn.Linear(embedding, units), nn.ReLU(), last)  # the hypernetwork
        self.own = _OwnParameters(hidden, outputs, embedding)

    def forward(self, x: Tensor) -> Tensor:
        generated: Tensor = self.generator(self.own.embedding)
        hidden, _ = self.weight_shape
        weight, bias = generated[:-hidden].view(self.weight_shape), generated[-hidden:]
        outputs: Tensor = self.own.head(relu(nn.functional.linear(x.flatten(1), weight, bias)))
        return outputs


class Cnn(Recorded, Model):
    """Two 5x5 convolutions with 32 and 64 channels, each followed by 2x2 max-pooling, and a layer of 512 units.

    For 28x28 images of one channel and 10 classes, the model has 1,663,370 parameters. Source: McMahan et al. 2017
    (arXiv:1602.05629), section 3.
    """

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        channels, height, width = _check_image("cnn", shape, minimum=4)
        return nn.Sequential(
            nn.Conv2d(channels, 32, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(32, 64, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(64 * (height // 4) * (width // 4), 512),
            nn.ReLU(),
            nn.Linear(512, outputs),
        )


class LeNet(Recorded, Model):
    """LeNet-5 with ReLU and max-pooling: 5x5 convolutions with 6 and 16 channels, then layers of 120 and 84 units.

    With 10 classes, the model has 44,426 parameters for 28x28 images of one channel, and 62,006 for 32x32 images of
    three channels. Source: LeCun et al. 1998, in the variant of NIID-Bench (Li et al. 2022, arXiv:2102.02079), without
    padding.
    """

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        channels, height, width = _check_image("lenet", shape, minimum=16)
        # A 5x5 convolution without padding removes 4 rows and columns, and pooling halves their number.
        last_height, last_width = (((side - 4) // 2 - 4) // 2 for side in (height, width))
        return nn.Sequential(
            nn.Conv2d(channels, 6, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(6, 16, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(16 * last_height * last_width, 120),
            nn.ReLU(),
            nn.Linear(120, 84),
            nn.ReLU(),
            nn.Linear(84, outputs),
        )


class ResNet18Gn(Recorded, Model):
    """ResNet-18 for small images, with GroupNorm instead of BatchNorm, so that there are no running statistics.

    The first layer is a 3x3 convolution of stride 1 without pooling. Then follow two residual blocks each with 64, 128,
    256 and 512 channels. The model has 11,173,962 parameters for three input channels and 10 classes. Sources: He et
    al. 2016 (arXiv:1512.03385), with the first layer of their section 4.2; GroupNorm by Wu and He 2018
    (arXiv:1803.08494), in federated learning by Hsieh et al. 2020 (arXiv:1910.00189).

    Args:
        groups: number of groups of channels in every GroupNorm: 1, 2, 4, 8, 16, 32 or 64.
        stem: the first layer: ``cifar`` for the 3x3 convolution, or ``torchvision`` for a 7x7 convolution and max
            pooling, each of stride 2. Both start with PyTorch's default weights, not with torchvision's.
    """

    def __init__(self, groups: int = 2, stem: str = "cifar") -> None:
        self.stem = check_choice("stem", stem, ("cifar", "torchvision"))
        self.groups = check_int("groups", groups, minimum=1, maximum=64)
        if 64 % self.groups:
            raise ConfigError(
                f"groups={groups}: must divide the 64 channels of the first layer: 1, 2, 4, 8, 16, 32, 64"
            )

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        channels, _, _ = _check_image("resnet18_gn", shape, minimum=8)
        if self.stem == "torchvision":
            layers = [*_convolution(channels, 64, 7, 2, self.groups), nn.ReLU(), nn.MaxPool2d(3, 2, padding=1)]
        else:
            layers = [*_convolution(channels, 64, 3, 1, self.groups), nn.ReLU()]
        return _resnet(layers, (64, 128, 256, 512), 2, self.groups, outputs)


_GROUPS = {"batch": None, "group": 2}
"""The groups of GroupNorm for each value of ``model.norm``, as in Hsieh et al. 2020. None stands for BatchNorm."""


class ResNet18(Recorded, Model):
    """ResNet-18 for small images: a 3x3 convolution, and two residual blocks each with 64, 128, 256 and 512 channels.

    The model has 11,173,962 parameters for three input channels and 10 classes. With GroupNorm it is the default form
    of :class:`ResNet18Gn`. Source: He et al. 2016 (arXiv:1512.03385), with the first layer of their section 4.2.

    Args:
        norm: ``batch`` for BatchNorm, or ``group`` for GroupNorm with two groups.
    """

    def __init__(self, norm: str = "batch") -> None:
        self.norm = check_choice("norm", norm, _GROUPS)

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        channels, _, _ = _check_image("resnet18", shape, minimum=8)
        groups = _GROUPS[self.norm]
        stem = [*_convolution(channels, 64, 3, 1, groups), nn.ReLU()]
        return _resnet(stem, (64, 128, 256, 512), 2, groups, outputs)


class ResNet20(Recorded, Model):
    """ResNet-20: a 3x3 convolution, and three residual blocks each with 16, 32 and 64 channels.

    The two shortcuts that change the shape are 1x1 convolutions with a norm (option B), so the model has 272,474
    parameters for three input channels and 10 classes. Source: He et al. 2016 (arXiv:1512.03385), section 4.2, where
    these shortcuts pad with zeros instead (option A, 269,722 parameters).

    Args:
        norm: ``batch`` for BatchNorm, or ``group`` for GroupNorm with two groups.
    """

    def __init__(self, norm: str = "batch") -> None:
        self.norm = check_choice("norm", norm, _GROUPS)

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        channels, _, _ = _check_image("resnet20", shape, minimum=8)
        groups = _GROUPS[self.norm]
        stem = [*_convolution(channels, 16, 3, 1, groups), nn.ReLU()]
        return _resnet(stem, (16, 32, 64), 3, groups, outputs)


class Vgg11(Recorded, Model):
    """VGG-11 for small images: eight 3x3 convolutions with a norm, five max-pooling layers, and one linear layer.

    The model has 9,231,114 parameters for three input channels and 10 classes. It is made for 32x32 pixels. For other
    sizes, pooling rounds up, and the last feature map is averaged. Source: Simonyan and Zisserman 2015
    (arXiv:1409.1556), configuration A, in the variant of github.com/kuangliu/pytorch-cifar.

    Args:
        norm: ``batch`` for BatchNorm, or ``group`` for GroupNorm with two groups.
    """

    def __init__(self, norm: str = "batch") -> None:
        self.norm = check_choice("norm", norm, _GROUPS)

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        channels, _, _ = _check_image("vgg11", shape, minimum=8)
        layers: list[nn.Module] = []
        for stage in ((64,), (128,), (256, 256), (512, 512), (512, 512)):
            for width in stage:
                layers += [nn.Conv2d(channels, width, 3, padding=1), _norm(width, _GROUPS[self.norm]), nn.ReLU()]
                channels = width
            layers.append(nn.MaxPool2d(2, ceil_mode=True))
        return _Vgg(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, outputs))


class _Vgg(nn.Sequential):
    """A run gives this class Winograd's algorithm by default, which a user's ``Sequential`` does not get."""


def _resnet(stem: list[nn.Module], widths: Sequence[int], blocks: int, groups: int | None, outputs: int) -> nn.Module:
    """Return the stem, ``blocks`` residual blocks of each width, and the head. A new width halves the image."""
    layers, channels = list(stem), widths[0]
    for width in widths:
        for _ in range(blocks):
            layers.append(_Residual(channels, width, 1 if width == channels else 2, groups))
            channels = width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, outputs))


class _Residual(nn.Module):
    """Adds the result of two 3x3 convolutions to the input. If shapes differ, a 1x1 convolution adapts the input."""

    def __init__(self, channels: int, width: int, stride: int, groups: int | None) -> None:
        super().__init__()
        first = _convolution(channels, width, 3, stride, groups)
        self.body = nn.Sequential(*first, nn.ReLU(), *_convolution(width, width, 3, 1, groups))
        same_shape = stride == 1 and channels == width
        self.shortcut = (
            nn.Identity() if same_shape else nn.Sequential(*_convolution(channels, width, 1, stride, groups))
        )

    def forward(self, x: Tensor) -> Tensor:
        """Compute ``[n, width, h / stride, w / stride]`` from ``[n, channels, h, w]``."""
        return relu(self.body(x) + self.shortcut(x))


def _convolution(channels: int, width: int, size: int, stride: int, groups: int | None) -> list[nn.Module]:
    """A convolution from ``channels`` to ``width`` channels with kernels of ``size``, followed by a norm."""
    convolution = nn.Conv2d(channels, width, size, stride=stride, padding=size // 2, bias=False)
    return [convolution, _norm(width, groups)]


def _norm(width: int, groups: int | None) -> nn.Module:
    return nn.BatchNorm2d(width) if groups is None else nn.GroupNorm(groups, width)


def _check_image(name: str, shape: tuple[int, ...], minimum: int) -> tuple[int, int, int]:
    """Check that ``shape`` is the shape of an image of at least ``minimum`` by ``minimum`` pixels, and return it."""
    if len(shape) != 3 or min(shape[1:]) < minimum:
        raise ConfigError(
            f"model={name}: needs images [channels, height, width] of {minimum}x{minimum} or more, got {list(shape)}"
        )
    channels, height, width = shape
    return channels, height, width


class CharLstm(Recorded, Model):
    """Predicts the next character, with an embedding, LSTM layers, and a linear layer after the last position.

    With ``c`` different characters, embeddings of length ``e`` and one layer of ``h`` hidden units, the model has ``c e
    + 4 h (e + h + 2) + c (h + 1)`` parameters; each further layer adds ``4 h (2 h + 2)``. By default, it has 817,535
    parameters for 71 characters. Torch's LSTM has two biases per gate, where other implementations have one. Source:
    McMahan et al. 2017 (arXiv:1602.05629), section 3.

    Args:
        embedding: length of the vector for a character.
        hidden: number of units of each LSTM layer.
        layers: number of LSTM layers.
        every: whether to predict the next character after each position, which ``problem.targets=sequence`` needs,
            instead of after the last position only.
    """

    def __init__(self, embedding: int = 8, hidden: int = 256, layers: int = 2, every: bool = False) -> None:
        self.every = check_bool("every", every)
        self.embedding = check_int("embedding", embedding, minimum=1, maximum=MAXIMUM_UNITS)
        self.hidden = check_int("hidden", hidden, minimum=1, maximum=MAXIMUM_UNITS)
        self.layers = check_int("layers", layers, minimum=1, maximum=1000)

    def check(self, data: Dataset) -> None:
        """Reject examples with other values than character codes ``0 .. classes - 1``."""
        _check_characters("charlstm", self.every, data)

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        _check_window("charlstm", shape)
        return _CharLstm(outputs, self.embedding, self.hidden, self.layers, self.every)


def _check_window(name: str, shape: tuple[int, ...]) -> None:
    if len(shape) != 1:
        raise ConfigError(f"model={name}: needs windows [length] of character codes, got {list(shape)}")


def _check_characters(name: str, every: bool, data: Dataset) -> None:
    """Reject data whose examples are no windows of character codes, or whose targets do not match ``model.every``."""
    _check_window(name, data.shape)
    if every != (data.targets == "sequence"):
        raise ConfigError(f"model.every={every}: must be {not every} for targets={data.targets}")
    for part, x in (("train_x", data.train_x), ("test_x", data.test_x)):
        is_wrong = (x < 0) | (x >= data.outputs) | (x != torch.floor(x))
        if is_wrong.any():
            raise ConfigError(
                f"model={name}: {part} of {data.name} holds {float(x[is_wrong][0]):g}; allowed are character "
                f"codes, whole numbers from 0 to {data.outputs - 1}"
            )


class _CharLstm(nn.Module):
    def __init__(self, classes: int, embedding: int, hidden: int, layers: int, every: bool) -> None:
        super().__init__()
        self.every = every
        self.embedding = nn.Embedding(classes, embedding)
        self.lstm = nn.LSTM(embedding, hidden, layers, batch_first=True)
        self.last = nn.Linear(hidden, classes)

    def forward(self, windows: Tensor) -> Tensor:
        after_each, _ = self.lstm(self.embedding(windows.long()))  # codes may have been given as floats
        logits: Tensor = self.last(after_each if self.every else after_each[:, -1])
        return logits


class Transformer(Recorded, Model):
    """A small language model: a causal transformer that predicts the next character.

    Layer normalisation comes before each attention and each feed-forward layer, which has ``4 width`` units with GELU.
    The output layer is the transposed embedding of the characters. With ``c`` different characters and windows of ``t``
    characters, the model has ``(c + t) w + layers (12 w^2 + 13 w) + 2 w`` parameters for the width ``w``. By default,
    these are 109,760 for 71 characters and windows of 80. Weights are initialised as in GPT-2: normally distributed
    with the deviation 0.02, and smaller at the end of each residual branch.

    Args:
        width: length of the vector for a character, a multiple of ``heads``.
        layers: number of blocks of attention and feed-forward layer.
        heads: number of attention heads.
        every: whether to predict the next character after each position, which ``problem.targets=sequence`` needs,
            instead of after the last position only.
    """

    def __init__(self, width: int = 64, layers: int = 2, heads: int = 4, every: bool = False) -> None:
        self.every = check_bool("every", every)
        self.heads = check_int("heads", heads, minimum=1, maximum=MAXIMUM_UNITS)
        self.width = check_int("width", width, minimum=1, maximum=MAXIMUM_UNITS)
        self.layers = check_int("layers", layers, minimum=1, maximum=1000)
        if self.width % self.heads:
            raise ConfigError(f"width={width}: must be a multiple of heads={heads}")

    def check(self, data: Dataset) -> None:
        """Reject examples with other values than character codes ``0 .. classes - 1``."""
        _check_characters("transformer", self.every, data)

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        _check_window("transformer", shape)
        return _Transformer(outputs, shape[0], self.width, self.layers, self.heads, self.every)


class _Transformer(nn.Module):
    def __init__(self, classes: int, length: int, width: int, layers: int, heads: int, every: bool) -> None:
        super().__init__()
        self.every = every
        self.characters, self.positions = nn.Embedding(classes, width), nn.Embedding(length, width)
        self.blocks = nn.Sequential(*(_Block(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                ends_branch = name.endswith(("join.weight", "contract.weight"))
                nn.init.normal_(parameter, std=0.02 / (2 * layers) ** 0.5 if ends_branch else 0.02)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, windows: Tensor) -> Tensor:
        x = self.characters(windows.long()) + self.positions.weight  # codes may have been given as floats
        x = self.norm(self.blocks(x))
        logits: Tensor = (x if self.every else x[:, -1]) @ self.characters.weight.T
        return logits


class _Block(nn.Module):
    """Causal attention and a feed-forward layer; each result is added to the input."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm, self.norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.split, self.join = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.expand, self.contract = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        """Compute ``[n, positions, width]`` from a tensor of this shape."""
        x = x + self.join(self._attention(self.split(self.attention_norm(x))))
        output: Tensor = x + self.contract(gelu(self.expand(self.norm(x))))
        return output

    def _attention(self, x: Tensor) -> Tensor:
        """Return the mean of earlier values for each position, given queries, keys and values ``[n, t, 3 width]``."""
        # Torch's own function is not faster at this size, and its gradients may not be reproducible on a GPU.
        n, t, _ = x.shape
        query, key, value = x.view(n, t, 3, self.heads, -1).permute(2, 0, 3, 1, 4).contiguous()  # [n, heads, t, e]
        later = torch.full((t, t), float("-inf"), dtype=x.dtype, device=x.device).triu(1)
        weights = (query / query.shape[-1] ** 0.5 @ key.mT + later).softmax(-1)
        means: Tensor = weights @ value
        return means.transpose(1, 2).flatten(2)
