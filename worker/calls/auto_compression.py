"""``compression="auto"``: judges the links once and selects a compression for all ranks.

- Nothing is compressed over shared memory, or over links faster than a CPU core can compress.
  ``judge_links`` decides that, from the coordinator's survey and from timed sums.
- Otherwise tensors are sent as int8, the strongest format that barely affects convergence.
- Elastic jobs are not compressed, since a rank that joins later would miss the measurement.
"""

from __future__ import annotations

import logging
import socket
from typing import Final, NamedTuple

from gradsum.errors import StallTimeout
from gradsum.proto.shm.segment import machine
from gradsum.scheduler.members import survey_query
from gradsum.scheduler.transfer.link_rate import SMALL, UNKNOWN, Verdict, judge_links
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.calls.timed_sums import TimedSums, prepare_sum, run_sum
from gradsum.worker.features.conflicts import LOSSY, VERIFY, Use, refuse
from gradsum.worker.polling import poll
from gradsum.worker.tensors.compression import AUTO, Compression, Compressor, require_compressor

CHOICE: Final = "int8"
POLL: Final = 0.01  # the most seconds between two checks of the handshakes

_log = logging.getLogger("gradsum.worker")


class AutoCompression(NamedTuple):
    """The job's choice for ``compression="auto"``."""

    compressor: Compressor


def resolve_compression(
    client: Client, compression: Compressor | str | None, default: str = "none"
) -> Compressor:
    """Return the Compressor for a ``compression`` argument, using ``default`` for None.

    The first use of "auto" measures the bandwidth, so all ranks must make the call.
    """
    compressor = require_compressor(compression, default)
    if client.session.settings.verify and (compressor.coding or compressor.wire is not None):
        refuse(VERIFY, LOSSY, Use(f" (compression={compressor.name!r})"))
    if compressor.name == AUTO:
        compressor = _resolve_auto(client)
    if compressor.coding or compressor.wire is not None:
        require_relays(client)  # also for the tensors that are too small to be compressed
    return compressor


def _resolve_auto(client: Client) -> Compressor:
    if earlier := client.features.find(AutoCompression):
        return earlier.compressor
    chosen, why = _choose(client)
    client.features.keep(AutoCompression(chosen))
    client.session.notes["compression"] = f"{chosen.name}, because {why}"
    _log.info("compression auto: %s, because %s", chosen.name, why)
    return chosen


def _choose(client: Client) -> tuple[Compressor, str]:
    session = client.session
    if session.alone:
        return Compression.none, "there is one worker"
    if session.elastic:
        return Compression.none, "the job is elastic"
    _connect(client)
    is_shared = all(how == "shm" for how in _wait_for_transports(client).values())
    places = session.gather("places of workers", [machine() or socket.gethostname(), is_shared])
    if is_shared and len(set(map(tuple, places.values()))) == 1:
        return Compression.none, "all gradients stay in the memory of one machine"
    verdict = _judge(client, {rank: place[0] for rank, place in places.items()})
    if verdict.is_slow:
        return require_compressor(CHOICE), verdict.reason
    return Compression.none, verdict.reason


def _connect(client: Client) -> None:
    """Run a small sum, since a wide plan has no connections before the first one."""
    run_sum(client, *prepare_sum(client, "first", SMALL))


def _judge(client: Client, machines: dict[int, str]) -> Verdict:
    """Return the same verdict on all ranks, which ``machines`` maps to their machines' IDs."""
    session = client.session
    question = survey_query.QUESTION if session.rank == min(machines) else None
    survey = survey_query.read_answer(session.gather(survey_query.TAG, question).values())
    sums = TimedSums(client, machines)
    timeout = min(session.gather("auto: timeout", session.settings.stall_timeout).values())
    verdict = judge_links(sums.time_sum, survey, sums.list_echoes(), timeout)
    if verdict == UNKNOWN and session.rank == min(machines):
        _log.warning(
            'compression="auto" does not compress, because %s; if they carry less than 2 Gbit/s, '
            'pass compression="int8"',
            verdict.reason,
        )
    return verdict


def _wait_for_transports(client: Client) -> dict[int, str]:
    """Return the transport to each server in use, once all their handshakes have ended."""
    session = client.session
    limit = session.settings.stall_timeout
    for _ in poll(limit, POLL):
        transports = session.transports()
        pending = [f"server {number}" for number, how in transports.items() if how == "pending"]
        if not pending:
            return transports
        session.check()
    raise StallTimeout(
        f'compression="auto": no handshake with {", ".join(pending)} after {limit:g} s',
        peer=pending[0],
        hint="check the connections with gradsum doctor, or name a compression",
    )
