"""The setting of BytePS's experiments: four machines of eight GPUs train VGG-16 in float32.

Every layer is ``NARROWING`` times narrower, so bytes are ``SCALE`` times too few. A real step lasts
a third of a second, in which the emulation's own work would dominate. So time is stretched too.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import Final, NamedTuple

from benchmarks.scale import costs
from benchmarks.scale.costs import Cost
from benchmarks.scale.machines import CORE_SECONDS, Assumed, Machine, Reported
from gradsum.deploy.plan.estimator.rates import GOODPUT
from gradsum.system.payload_threads import share_cores

MACHINE_COUNT: Final = 4
BATCH: Final = 32  # images of each GPU
IMAGES_PER_SECOND: Final = 1505.6  # of one machine alone, from issue 350 of bytedance/byteps
MACHINE: Final = Machine(
    8, 64, Reported(25), Assumed(6), Assumed(130), Reported(8 * BATCH / IMAGES_PER_SECOND)
)
SERVER_VCPUS: Final = 16  # of a CPU server, whose link is that of the other machines
SERVER_SHARDS: Final = SERVER_VCPUS // 2  # as with gradsum server --shards auto

NARROWING: Final = 8
STRETCH: Final = 24  # emulated seconds for each real one
SLICE_BYTES: Final = (2 << 20) // NARROWING**2  # the size with which a fast link starts
PACK_BYTES: Final = (1 << 20) // NARROWING**2
POSITIONS: Final = 7 * 7  # of the last feature map

_STAGES: Final = ((64, 2), (128, 2), (256, 3), (512, 3), (512, 3))  # channels and convolutions
_CLASSIFIER: Final = (4096, 4096, 1000)
_IMAGE_SIDE: Final = 224


class Layer(NamedTuple):
    """A convolution or a linear layer, which uses each weight at ``positions`` of an image."""

    shape: tuple[int, ...]
    positions: int

    @property
    def nbytes(self) -> int:
        """The size of the gradients of its weight and its bias."""
        return 4 * (math.prod(self.shape) + self.shape[0])

    @property
    def products(self) -> int:
        """The multiplications for one image in the forward pass."""
        return math.prod(self.shape) * self.positions


def list_layers(narrowing: int = 1) -> list[Layer]:
    """Return the layers of VGG-16, with so many times fewer channels and classes."""
    layers = []
    inputs = 3
    for stage, (channels, count) in enumerate(_STAGES):
        for _ in range(count):
            shape = (channels // narrowing, inputs, 3, 3)
            layers.append(Layer(shape, (_IMAGE_SIDE >> stage) ** 2))
            inputs = shape[0]
    inputs *= POSITIONS
    for features in _CLASSIFIER:
        layers.append(Layer((features // narrowing, inputs), 1))
        inputs = features // narrowing
    return layers


FULL_BYTES: Final = sum(layer.nbytes for layer in list_layers())
MODEL_BYTES: Final = sum(layer.nbytes for layer in list_layers(NARROWING))
SCALE: Final = FULL_BYTES / MODEL_BYTES
UNSTRETCHED_MBIT: Final = MACHINE.link * 1e3 / SCALE


def divide_computation() -> list[int]:
    """Return each layer's part of a pass, which is charged like the bytes of the whole model."""
    products = [layer.products for layer in list_layers()]
    return [round(MODEL_BYTES * own / sum(products)) for own in products]


def list_costs(
    *, uses_relay: bool, has_cpu_servers: bool, computes: bool = True
) -> dict[str, Cost]:
    """Return the cost of each charge at full size."""
    # ZeRO-2's all-reduces take the same paths to the servers, through the relay or the GPUs.
    charges = costs.list_costs(MACHINE, "zero2", "" if uses_relay else "group")
    compute = MACHINE.compute / (FULL_BYTES / 1e9) if computes else 0.0
    charges["forward"] = Cost("gpu", compute / 3)
    charges["backward"] = Cost("gpu", compute * 2 / 3)
    copies = 2 * (MACHINE_COUNT - 1) / MACHINE_COUNT
    charges["ring"] = Cost("link", copies / (MACHINE.link * GOODPUT / 8))
    if has_cpu_servers:
        gain = costs.compute_gain(MACHINE, share_cores(SERVER_VCPUS, 0, SERVER_SHARDS))
        charges["serve"] = Cost("servers", CORE_SECONDS["serve"] / SERVER_SHARDS / gain)
    return charges


def expect_bytes(system: str, *, uses_relay: bool) -> Counter[str]:
    """Return the bytes that each charge must see in a step of ``gradsum`` or of ``nccl``."""
    charges = ["forward", "backward"]
    if system == "nccl":
        charges += ["ring"]
    elif uses_relay:
        charges += ["download", "whole download", "send", "relay", "serve"]
        charges += ["upload", "whole upload"]
    else:
        charges += ["local scatter", "download", "send", "serve", "upload", "local gather"]
    return Counter(dict.fromkeys(charges, MODEL_BYTES))
