"""What all members of a simulated job share: the model's units, their priorities, the preset."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from gradsum.scheduler.estimator.profiles import Profile
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.slicing import Layout, Slice, Unit
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import Schedule


class SliceVersion(NamedTuple):
    """A slice of one version, in flight."""

    unit: int
    slice: Slice
    version: int


@dataclass(frozen=True, slots=True)
class SimulatedJob:
    """layers_of, units_of: the layers of each unit, and the units of each layer; frame_bytes: size
    of the real slices that a simulated one stands for."""

    profile: Profile
    layout: Layout
    schedule: Schedule
    barrier: bool
    slice_bytes: int
    frame_bytes: int
    layers_of: dict[int, tuple[int, ...]]
    units_of: tuple[tuple[int, ...], ...]

    def priority(self, unit: int) -> int:
        """Priority of a unit: that of its first layer in forward order."""
        return min(self.layers_of[unit])

    def frames(self, piece: SliceVersion, copies: float) -> float:
        """Number of real frames that a simulated one with ``copies`` copies stands for."""
        return max(1.0, copies * piece.slice.length / self.frame_bytes)

    @property
    def units(self) -> dict[int, Unit]:
        """Units by key."""
        return self.layout.units

    @property
    def window(self) -> int:
        """Bytes that one sender may have in flight to one receiver."""
        return Bounds().window(self.slice_bytes)

    @property
    def slack(self) -> int:
        """Bytes by which a sender may lead the slowest one."""
        return Bounds().slack(self.slice_bytes)


def build_job(
    profile: Profile,
    schedule: Schedule,
    *,
    barrier: bool,
    slice_bytes: int,
    frame_bytes: int,
    pack_bytes: int,
    weights: tuple[float, ...],
) -> SimulatedJob:
    """The job of a model: its table and layout, packed in the order of the backward pass."""
    table, layer_of = Table(), []
    for number, layer in enumerate(profile.layers):
        for index, count in enumerate(layer.tensors):
            table.append(
                TensorSpec(f"{number}.{index}", "float32", "float32", (count,), Policy(pack="job"))
            )
            layer_of.append(number)
    order = sorted(range(len(table)), key=lambda key: (-layer_of[key], key))
    layout = Layout(
        table,
        slice_bytes=slice_bytes,
        weights=weights,
        pack_bytes=pack_bytes,
        packing=tuple(order),
        packed=len(table),
    )
    layers_of = {
        unit.key: tuple(sorted({layer_of[member.key] for member in unit.members}))
        for unit in layout.units.values()
    }
    units_of = tuple(
        tuple(key for key, layers in layers_of.items() if number in layers)
        for number in range(len(profile.layers))
    )
    return SimulatedJob(
        profile, layout, schedule, barrier, slice_bytes, frame_bytes, layers_of, units_of
    )
