"""``compression="auto"``: asks the coordinator once, and selects a compression for all ranks.

- Tensors are sent as int8, the strongest format that barely affects convergence, if the
  coordinator's probes have proved that a link in use is slower than a CPU core can compress.
- Elastic jobs are not compressed, since a rank that joins later would miss the answer.
"""

from __future__ import annotations

import logging
from typing import Final, NamedTuple

from gradsum.scheduler.links import survey_query
from gradsum.scheduler.links.survey_query import FAST, NO_LINKS, SurveyRate
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.features.conflicts import LOSSY, VERIFY, Use, refuse
from gradsum.worker.tensors.compression import AUTO, Compression, Compressor, require_compressor

CHOICE: Final = "int8"

_log = logging.getLogger("gradsum.worker")


class AutoCompression(NamedTuple):
    """The job's choice for ``compression="auto"``."""

    compressor: Compressor


def resolve_compression(
    client: Client, compression: Compressor | str | None, default: str = "none"
) -> Compressor:
    """Return the Compressor for a ``compression`` argument, using ``default`` for None.

    The first use of "auto" asks for the rate of the links, so all ranks must make the call.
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
    # A rank that is late may use up stall_timeout, but the probes may not.
    session.gather('compression="auto", which all ranks need', None)
    wait = session.gather_async(survey_query.TAG, survey_query.QUESTION)
    answers = wait(session.settings.stall_timeout + survey_query.TIMEOUT)
    first = min(answers)
    answer = SurveyRate(*answers[first])
    if answer.is_slow:
        return require_compressor(CHOICE), f"the slowest link carries {answer.rate / 1e6:.3g} MB/s"
    if answer == NO_LINKS:
        return Compression.none, "all gradients stay within one machine"
    if answer.rate >= FAST:
        return Compression.none, "links are faster than a core compresses"
    why = "the coordinator has no certain rate for the links"
    if session.rank == first:
        _log.warning(
            'compression="auto" does not compress, because %s, as when probes meet busy '
            'processors; if the links carry less than 2 Gbit/s, pass compression="int8"',
            why,
        )
    return Compression.none, why
