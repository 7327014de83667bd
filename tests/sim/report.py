"""What a core or an engine is waiting for, in lines; for the message of a failed run."""

from __future__ import annotations

from typing import Any

from gradsum.server.protocol.engine import Engine
from gradsum.worker.protocol.core import Core


def worker(core: Core, where: str) -> list[str]:
    """A rank: operations, flights, lanes."""
    epoch = core.plan.epoch if core.plan else None
    lines = [f"rank {core.rank}: {where} epoch {epoch} {core.counters}"]
    waiting = core.operations.waiting()
    lines += [f"  waits k{op.key} v{op.version} missing {op.missing}" for op in waiting]
    for stream in core.operations.streams.values():
        lines += [
            f"  k{stream.unit.key}.{flight.slice.number} v{round_.version} {flight.phase.name} "
            f"server {flight.slice.server}"
            for round_ in filter(None, (stream.last, stream.round))
            for flight in round_.flights
        ]
    return lines + _lanes(core.links.queue)


def server(index: int, engine: Engine) -> list[str]:
    """A server: rounds that are open or retained, lanes."""
    epoch = engine.plan.epoch if engine.plan else None
    parked = engine._rounds.parking.used
    lines = [f"server {index}: epoch {epoch} parked {parked} {engine.counters}"]
    for slot in engine.state.slots.values():
        done = slot.done and (slot.done.version, slot.done.owed)
        opened = slot.open and (slot.open.contributed, slot.open.later)
        if wait := slot.gathering:
            lines.append(f"  {slot.key}.{slot.index} reports {wait.reports} fetch {wait.fetching}")
        if done or opened:
            lines.append(f"  {slot.key}.{slot.index} base {slot.base} done {done} open {opened}")
    return lines + _lanes(engine.links.queue)


def _lanes(queue: Any) -> list[str]:
    return [
        f"  lane {number}: sent {lane.sent} seen {lane.seen} "
        f"limit {lane.credit_limit} waiting {len(lane.heap)}"
        for number, lane in queue.lanes.items()
    ]
