"""The static description of a simulated job: tensor layout, priorities and scheduling preset."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from gradsum.deploy.plan.estimator.link_bytes import Ratios
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.slicing import Layout, Slice, Unit
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.scheduler.transfer.queue_presets import Schedule
from tests.scheduler.simulator.profiles import Profile
from tests.scheduler.simulator.ratios import PLAIN


class SliceVersion(NamedTuple):
    """Identifies one tensor slice of one training step in the simulated network."""

    unit: int
    slice: Slice
    version: int


@dataclass(frozen=True, slots=True)
class SimulatedJob:
    """The model and tensor layout that all members of a simulation share.

    Attributes:
        frame_bytes: Size of the real slices that a simulated slice represents.
        layers_of: The layers in each unit.
        units_of: The units of each layer.
        weights: Each server's share of the bytes.
        trip: The round trip of a small message, in seconds.
        ratios: How pushes and sums shrink between machines.
        layer_ratios: The same for the layers that differ, by their number.
    """

    profile: Profile
    layout: Layout
    schedule: Schedule
    barrier: bool
    slice_bytes: int
    frame_bytes: int
    layers_of: dict[int, tuple[int, ...]]
    units_of: tuple[tuple[int, ...], ...]
    weights: tuple[float, ...]
    trip: float = 0.0
    ratios: Ratios = PLAIN
    layer_ratios: Mapping[int, Ratios] = field(default_factory=dict)

    def find_ratios(self, unit: int) -> Ratios:
        """Return how a tensor or buffer shrinks. A buffer counts as its earliest layer."""
        return self.layer_ratios.get(self.layers_of[unit][0], self.ratios)

    def priority(self, unit: int) -> int:
        """Return a simulated tensor's or buffer's send priority: the index of its earliest
        layer.
        """
        return min(self.layers_of[unit])

    def frames(self, piece: SliceVersion, copies: float) -> float:
        """Return how many real frames ``copies`` copies of a simulated slice represent."""
        return max(1.0, copies * piece.slice.length / self.frame_bytes)

    @property
    def units(self) -> Mapping[int, Unit]:
        """The simulated job's tensors and packed buffers, by key."""
        return self.layout.units


def build_job(
    profile: Profile,
    schedule: Schedule,
    *,
    barrier: bool,
    slice_bytes: int,
    frame_bytes: int,
    pack_bytes: int,
    weights: tuple[float, ...],
    trip: float = 0.0,
    ratios: Ratios = PLAIN,
    layer_ratios: Mapping[int, Ratios] | None = None,
) -> SimulatedJob:
    """Build the simulated job for a model, packing its tensors in backward order."""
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
        profile,
        layout,
        schedule,
        barrier,
        slice_bytes,
        frame_bytes,
        layers_of,
        units_of,
        weights,
        trip,
        ratios,
        layer_ratios or {},
    )
