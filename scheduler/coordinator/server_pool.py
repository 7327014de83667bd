"""The summation servers of a coordinator, whether or not they serve a job.

``gradsum server`` runs processes for each job, and an idle one. Together they are one server.
A *shared* server is one of the operator's, and not one that a launcher has started for its job.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from gradsum.proto.control import Hello
from gradsum.proto.releases import read_member_release
from gradsum.scheduler.coordinator.jobs.waiting_room import HELLO_TIMEOUT, WaitingProcess
from gradsum.scheduler.coordinator.members.member import Member

STATES: Final = ("serving", "idle", "draining", "silent")
MAX_LISTED: Final = 256  # servers that are listed, since a status reply has at most 1 MiB
MAX_TEXT: Final = 255  # characters of a host name or address


class ServerProcess(NamedTuple):
    """One process of a server. Processes with the same nonempty ``agent`` belong together."""

    hello: Hello
    agent: str
    heard: float
    responds: bool
    serving: bool
    draining: bool = False
    is_lent: bool = False  # its job would give it back for another one (E16)

    @classmethod
    def of(
        cls, member: Member, agent: str, *, serving: bool, is_lent: bool = False
    ) -> ServerProcess:
        """Describe a server that is a member of a job, or waits at a single-job coordinator."""
        responds = member.closed is None and member.told != "silent"
        drains = member.report.drains
        if member.hello.node_size:  # its shards are one server (E22)
            agent = member.hello.launcher
        return cls(member.hello, agent, member.heard, responds, serving, drains, is_lent)

    @classmethod
    def waiting(cls, entry: WaitingProcess, now: float) -> ServerProcess:
        """Describe a server that waits for a job of a multi-job service."""
        responds = now - entry.heard < HELLO_TIMEOUT
        return cls(entry.hello, entry.hello.launcher, entry.heard, responds, serving=False)


def describe_pool(
    processes: Iterable[ServerProcess], now: float, *, complete: bool = False
) -> dict[str, Any]:
    """Return the number of servers in each of ``STATES``, and a list with silent ones first.

    ``shared_servers`` counts the shared ones that are usable. Unless ``complete`` is set, the list
    is cut to fit a status reply.
    """
    servers: dict[str | int, list[ServerProcess]] = {}
    for number, process in enumerate(processes):
        servers.setdefault(process.agent or number, []).append(process)
    rows = [_describe_server(group, now) for group in servers.values()]
    rows.sort(key=lambda row: (row["state"] != "silent", row["host"], row["address"]))
    counts = {state: sum(row["state"] == state for row in rows) for state in STATES}
    shared = [row for row in rows if row["shared"]]
    return {
        "pool": rows if complete else rows[:MAX_LISTED],
        "pool_counts": counts,
        "shared_servers": sum(row["state"] in ("serving", "idle") for row in shared),
    }


def _describe_server(group: list[ServerProcess], now: float) -> dict[str, Any]:
    """Return a server's row. Its address is that of its oldest process that responds."""
    alive = [each for each in group if each.responds]
    shown = (alive or group)[0]
    jobs = len({each.hello.run or each.hello.data for each in group if each.serving})  # (E22)
    state = "draining" if any(each.draining for each in group) else "serving" if jobs else "idle"
    is_shared = not shown.hello.owner
    return {
        "host": shown.hello.host[:MAX_TEXT],
        "address": shown.hello.data[:MAX_TEXT],
        "state": state if alive else "silent",
        "jobs": jobs,
        "available": is_shared and any(each.is_lent or not each.serving for each in alive),
        "shared": is_shared,
        "release": read_member_release(shown.hello.pulse),
        "age": round(max(now - shown.heard, 0.0), 3),
    }
