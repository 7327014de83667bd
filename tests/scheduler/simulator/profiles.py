"""Model profiles: the bytes of each layer and its fraction of a step's computation.

They are built from the architectures' shapes. Computation is counted in multiplications of the
forward pass; a backward pass costs twice its forward pass. Layers are in forward order. All
gradients of a layer are complete when its backward pass ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Final

from gradsum.errors import ConfigError

BYTES: Final = 4  # per element, float32
BACKWARD: Final = 2.0  # time of a backward pass relative to its forward pass


@dataclass(frozen=True, slots=True)
class Layer:
    """A simulated model's layer: its parameters' element counts, and forward and backward
    seconds.
    """

    name: str
    tensors: tuple[int, ...]
    forward: float
    backward: float

    @property
    def nbytes(self) -> int:
        """Bytes of all float32 parameters of the layer."""
        return BYTES * sum(self.tensors)


@dataclass(frozen=True, slots=True)
class Profile:
    """The description of a model for simulation: its layers, in forward order."""

    name: str
    layers: tuple[Layer, ...]

    @property
    def nbytes(self) -> int:
        """The total size of the simulated model's parameters in bytes."""
        return sum(layer.nbytes for layer in self.layers)

    @property
    def seconds(self) -> float:
        """The simulated model's forward and backward compute time per training step, in seconds."""
        return sum(layer.forward + layer.backward for layer in self.layers)

    def paced(self, seconds: float) -> Profile:
        """Return a copy of the model profile, scaled to ``seconds`` of computation per step."""
        factor = seconds / self.seconds
        return replace(
            self,
            layers=tuple(
                replace(each, forward=each.forward * factor, backward=each.backward * factor)
                for each in self.layers
            ),
        )

    def shrunk(self, nbytes: int) -> Profile:
        """Return a copy of the model profile with its tensors scaled to about ``nbytes`` in total.

        A smaller model keeps steps short on slow links.
        """
        factor = nbytes / self.nbytes
        return replace(
            self,
            layers=tuple(
                replace(
                    each, tensors=tuple(max(1, round(count * factor)) for count in each.tensors)
                )
                for each in self.layers
            ),
        )


def _layers(rows: Iterator[tuple[str, tuple[int, ...], float]]) -> tuple[Layer, ...]:
    """Build a simulated model's layers from (name, tensor sizes, multiplication count) tuples.

    Their compute times are scaled to a total of one second per step.
    """
    every = list(rows)
    total = sum(work for _, _, work in every) * (1 + BACKWARD)
    return tuple(
        Layer(name, tensors, work / total, BACKWARD * work / total) for name, tensors, work in every
    )


def _vgg16() -> Iterator[tuple[str, tuple[int, ...], float]]:
    side, depth = 224, 3
    blocks = ((2, 64), (2, 128), (3, 256), (3, 512), (3, 512))
    for block, (convolutions, width) in enumerate(blocks):
        for number in range(convolutions):
            weights = 9 * depth * width
            yield f"conv{block + 1}_{number + 1}", (weights, width), float(weights * side * side)
            depth = width
        side //= 2
    full = (("fc6", 512 * 49, 4096), ("fc7", 4096, 4096), ("fc8", 4096, 1000))
    for name, inputs, outputs in full:
        yield name, (inputs * outputs, outputs), float(inputs * outputs)


def _resnet50() -> Iterator[tuple[str, tuple[int, ...], float]]:
    def convolution(
        name: str, size: int, inputs: int, outputs: int, side: int
    ) -> tuple[str, tuple[int, ...], float]:
        weights = size * size * inputs * outputs
        return name, (weights, outputs, outputs), float(weights * side * side)  # and a batch norm

    yield convolution("conv1", 7, 3, 64, 112)
    depth = 64
    for stage, (blocks, width, side) in enumerate(
        ((3, 64, 56), (4, 128, 28), (6, 256, 14), (3, 512, 7))
    ):
        for block in range(blocks):
            name = f"layer{stage + 1}.{block}"
            yield convolution(f"{name}.conv1", 1, depth, width, side)
            yield convolution(f"{name}.conv2", 3, width, width, side)
            yield convolution(f"{name}.conv3", 1, width, 4 * width, side)
            if not block:
                yield convolution(f"{name}.downsample", 1, depth, 4 * width, side)
            depth = 4 * width
    yield "fc", (depth * 1000, 1000), float(depth * 1000)


def _gpt2() -> Iterator[tuple[str, tuple[int, ...], float]]:
    width, tokens, vocabulary = 768, 1024, 50257
    yield "embedding", (vocabulary * width, tokens * width), float(tokens * width)
    for number in range(12):
        attention = tokens * tokens * width * 2
        for name, inputs, outputs, more in (
            ("attention", width, 3 * width, attention),
            ("projection", width, width, 0),
            ("expansion", width, 4 * width, 0),
            ("contraction", 4 * width, width, 0),
        ):
            norm = (width, width) if name in ("attention", "expansion") else ()
            work = float(inputs * outputs * tokens + more)
            yield f"block{number}.{name}", (*norm, inputs * outputs, outputs), work
    yield "norm", (width, width), float(tokens * width)
    yield "head", (), float(vocabulary * width * tokens)  # tied to the embedding


_SOURCES: Final[Mapping[str, Callable[[], Iterator[tuple[str, tuple[int, ...], float]]]]] = (
    MappingProxyType({"vgg16": _vgg16, "resnet50": _resnet50, "gpt2": _gpt2})
)
MODELS: Final = tuple(_SOURCES)


def profile(name: str) -> Profile:
    """Return a built-in model profile, scaled to one second per step.

    Raise ConfigError if the name is unknown.
    """
    source = _SOURCES.get(name)
    if source is None:
        raise ConfigError(
            f"there is no built-in profile of the model {name!r}",
            hint=f"choose one of {', '.join(MODELS)}",
        )
    return Profile(name, _layers(source()))
