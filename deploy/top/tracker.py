"""Derives rates, step times and waits from successive status replies. No I/O, no clock.

Counters that are missing from a reply stay unknown, since other releases report different ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import astuple
from typing import Any, Final

from gradsum.deploy.commands.shares import list_shares
from gradsum.deploy.top.view import (
    BottleneckView,
    JobView,
    NetworkView,
    PoolServerView,
    ServerView,
    ServiceView,
    ShardsView,
    ShareView,
    SlowLinkView,
    TableServerView,
    View,
    WaitView,
    WorkerView,
)
from gradsum.proto.plans import IMMEDIATE
from gradsum.scheduler.monitoring.network_traffic import (
    GATHER_CACHE,
    SHARDS_PLAIN,
    SHARDS_SENT,
    SHARDS_WAITED,
    NetworkTraffic,
    add_traffic,
    read_traffic,
)
from gradsum.scheduler.monitoring.progress import is_waiting_known, read_pace
from gradsum.scheduler.monitoring.tcp_ceilings import read_amount

ACTIVE_STATES: Final = ("here", "busy")
SAMPLES: Final = 500
"""Number of step times kept for the sparkline: one per column of the widest terminal."""

Status = Mapping[str, Any]
Key = tuple[str, int, int, int]


WINDOW: Final = 5.0
"""Seconds over which values are averaged; longer where a step takes longer."""

STEPS: Final = 3
"""Minimum number of steps in the averaging window, since data is sent in one burst per step."""


class RateWindow:
    """Computes one process's throughput and step time from its recent heartbeats.

    Workers timestamp their last finished step with their own clock, so the mean step time is exact
    however late the reports arrive. Byte counts are divided by the time between heartbeats.
    """

    def __init__(self) -> None:
        self._counts: deque[tuple[float, Mapping[str, Any]]] = deque()
        self._passed: deque[tuple[int, float]] = deque()  # step, and when it ended

    def add(self, info: Mapping[str, Any], heard: float) -> None:
        """Record the counters of a heartbeat that the coordinator received at time ``heard``."""
        if not self._counts or heard > self._counts[-1][0]:
            self._counts.append((heard, info))
        if (pace := read_pace(info)) and pace[0] > (self._passed[-1][0] if self._passed else 0):
            self._passed.append(pace)
        step_time = self.step_seconds or 0.0
        while len(self._passed) > 2 and self._passed[-1][1] - self._passed[1][1] >= WINDOW:
            self._passed.popleft()
        window = max(WINDOW, STEPS * step_time)
        while len(self._counts) > 2 and self._counts[-1][0] - self._counts[1][0] >= window:
            self._counts.popleft()

    @property
    def step_seconds(self) -> float | None:
        """The mean recent step time in seconds, or None until heartbeats span at least one step."""
        return None if len(self._passed) < 2 else _mean(self._passed[0], self._passed[-1])

    @property
    def last_step_seconds(self) -> float | None:
        """The mean step time in seconds between a worker's last two progress reports."""
        return None if len(self._passed) < 2 else _mean(self._passed[-2], self._passed[-1])

    def per_second(self, name: str) -> float | None:
        """Return a counter's increase per second, or None if it is unknown."""
        if len(self._counts) < 2:
            return None
        (start, before), (end, after) = self._counts[0], self._counts[-1]
        first, last = before.get(name), after.get(name)
        if not isinstance(first, int | float) or not isinstance(last, int | float) or last < first:
            return None
        return (last - first) / (end - start)

    @property
    def traffic(self) -> NetworkTraffic | None:
        """A worker's or relay's bytes per second over TCP, or None if they are unknown."""
        if len(self._counts) < 2:
            return None
        (start, before), (end, after) = self._counts[0], self._counts[-1]
        first, last = read_traffic(before), read_traffic(after)
        if first is None or last is None:
            return None
        rates = [(new - old) / (end - start) for old, new in zip(first, last, strict=True)]
        return NetworkTraffic(*rates) if min(rates) >= 0 else None

    @property
    def shards(self) -> ShardsView | None:
        """A worker's all-gathers and reduce-scatters, or None if it has reported none."""
        plain, sent, waiting = map(self.per_second, (SHARDS_PLAIN, SHARDS_SENT, SHARDS_WAITED))
        if plain is None or sent is None or waiting is None:
            return None
        info = self._counts[-1][1]
        cache = int(read_amount(info.get(GATHER_CACHE)))
        return ShardsView(plain, sent, cache, min(waiting, 1.0)) if info[SHARDS_PLAIN] else None


def _mean(first: tuple[int, float], last: tuple[int, float]) -> float | None:
    """Return the mean step time in seconds between two (step, timestamp) reports."""
    seconds = (last[1] - first[1]) / (last[0] - first[0])
    return seconds if seconds > 0 else None


class JobTracker:
    """Turns successive status replies into views of a job.

    ``steps`` holds recent step times, one for each reply that reported a new step.
    """

    def __init__(self) -> None:
        self.steps: deque[float] = deque(maxlen=SAMPLES)
        self._rates: dict[Key, RateWindow] = {}
        self._table_rates: dict[str, RateWindow] = {}  # by the ID of a table server
        self._since: dict[tuple[str, tuple[int, ...]], float] = {}  # when a wait was first seen
        self._step = -1
        self._moved = 0.0  # when the job's step last changed

    def add(self, status: Status, now: float) -> View:
        """Record a status reply that arrived at ``now``, and return the updated view of the job."""
        known, self._rates = self._rates, {}
        everyone = {name: list(status.get(name) or ()) for name in ("members", "relays", "servers")}
        for name, entries in everyone.items():
            for entry in entries:
                key = _key(name, entry)
                rates = self._rates[key] = known.get(key) or RateWindow()
                rates.add(entry.get("info") or {}, now - entry["age"])
        workers = tuple(self._worker(entry) for entry in everyone["members"])
        working = [worker for worker in workers if worker.state in ACTIVE_STATES]
        times = [w.step_seconds for w in working if w.step_seconds is not None]
        self._follow_step(everyone["members"], min((w.step for w in working), default=-1), now)
        return View(
            job=status.get("job"),
            state=str(status.get("state", "")),
            failure=str(status.get("failure") or ""),
            missing=str(status.get("missing") or ""),
            workers_expected=status.get("workers", 0),
            servers_expected=status.get("servers_expected", 0),
            tensors=status.get("tensors", 0),
            bytes=status.get("bytes", 0),
            step=self._step if working else None,
            step_seconds=max(times, default=None),
            stuck=round(now - self._moved, 3) if working else 0.0,
            waits=tuple(self._waits(status, {worker.rank for worker in working}, now)),
            workers=workers,
            servers=tuple(self._server("servers", entry) for entry in everyone["servers"]),
            relays=tuple(self._server("relays", entry) for entry in everyone["relays"]),
            table_servers=tuple(self._table_servers(status, now)),
            bottleneck=_bottleneck(status),
            service=_service(status["service"]) if "service" in status else None,
            network=self._network(everyone),
            shares=tuple(map(_share, list_shares(status))),
            slow_link=_slow_link(status),
            shards=_add_shards(working),
        )

    def _network(self, everyone: Mapping[str, list[Status]]) -> NetworkView | None:
        total = add_traffic(
            self._rates[_key(kind, entry)].traffic
            for kind in ("members", "relays")
            for entry in everyone[kind]
            if _state(entry) in (*ACTIVE_STATES, "joined")
        )
        return None if total is None else NetworkView(*total)

    def _table_servers(self, status: Status, now: float) -> Iterator[TableServerView]:
        known, self._table_rates = self._table_rates, {}
        for entry in status.get("table_servers") or ():
            rates = self._table_rates[entry["id"]] = known.get(entry["id"]) or RateWindow()
            rates.add(entry["counters"], now - entry["age"])
            yield TableServerView(
                address=entry["address"],
                host=entry["host"],
                pid=entry["pid"],
                tables=entry["table_count"],
                memory=entry["memory"],
                used=entry["used"],
                rows_fetched_per_second=rates.per_second("rows_fetched"),
                rows_updated_per_second=rates.per_second("rows_updated"),
                received_per_second=rates.per_second("bytes_received"),
                sent_per_second=rates.per_second("bytes_sent"),
                heard=entry["age"],
            )

    def _follow_step(self, members: list[Status], step: int, now: float) -> None:
        if step == self._step:
            return
        if step < self._step:  # another job
            self.steps.clear()
        self._step, self._moved = step, now
        last = [self._rates[_key("members", entry)].last_step_seconds for entry in members]
        if known := [seconds for seconds in last if seconds is not None]:
            self.steps.append(max(known))

    def _waits(self, status: Status, working: set[int], now: float) -> Iterator[WaitView]:
        """Yield the tensor waits that workers report, then the coordinator's pending gathers and
        fence.
        """
        for entry in status.get("waits") or ():
            what = f"tensor {entry['tensor']}"
            yield WaitView(what, tuple(entry["ranks"]), tuple(entry["missing"]), entry["seconds"])
        calls = dict(status.get("gathers") or {})
        if fence := status.get("fence"):
            where = "" if fence.get("step") == IMMEDIATE else f" at step {fence.get('step')}"
            calls[f"change of plan{where}"] = fence.get("awaited") or ()
        known, self._since = self._since, {}
        for what, missing in calls.items():
            absent = tuple(missing)
            ranks = tuple(sorted(working.difference(absent)))
            if not absent or not ranks:
                continue
            since = self._since[what, absent] = known.get((what, absent), now)
            yield WaitView(what, ranks, absent, round(now - since, 3) if since < now else None)

    def _worker(self, entry: Status) -> WorkerView:
        state = _state(entry)
        rates = self._rates[_key("members", entry)] if state in ACTIVE_STATES else RateWindow()
        is_timed = is_waiting_known(entry.get("info") or {})
        return WorkerView(
            rank=entry["rank"],
            host=entry["host"],
            pid=entry["pid"],
            state=state,
            step=entry["step"],
            step_seconds=rates.step_seconds,
            pushed_per_second=rates.per_second("pushed"),
            pulled_per_second=rates.per_second("pulled"),
            waiting=rates.per_second("waited") if is_timed else None,
            called=entry["idle"],
            heard=entry["age"],
            unreachable=tuple(map(int, (entry.get("info") or {}).get("silent") or ())),
            site=entry.get("site", ""),
            shards=rates.shards,
        )

    def _server(self, kind: str, entry: Status) -> ServerView:
        rates, load = self._rates[_key(kind, entry)], (entry.get("info") or {}).get("load")
        return ServerView(
            index=entry["index"],
            host=entry["host"],
            pid=entry["pid"],
            state=_state(entry),
            received_per_second=rates.per_second("bytes_in"),
            sent_per_second=rates.per_second("bytes_out"),
            load=load if isinstance(load, float) else None,
            heard=entry["age"],
            site=entry.get("site", ""),
            stands_by=bool(entry.get("stands_by")),
        )


def _add_shards(workers: list[WorkerView]) -> ShardsView | None:
    if not (parts := [astuple(worker.shards) for worker in workers if worker.shards]):
        return None
    plain, sent, cache, waiting = map(sum, zip(*parts, strict=True))
    return ShardsView(plain, sent, cache, waiting / len(parts))


def _bottleneck(job: Status) -> BottleneckView | None:
    found = job.get("bottleneck")
    return BottleneckView(found["kind"], found["member"], found["text"]) if found else None


def _share(row: Status) -> ShareView:
    measured = row["rate"] or None, row["limit"]
    return ShareView(row["host"], row["site"], row["share"], *measured, row["reason"])


def _slow_link(job: Status) -> SlowLinkView | None:
    if not (found := job.get("slow_link")):
        return None
    groups = tuple(map(tuple, found["groups"]))
    return SlowLinkView(found["text"], found["rate"], groups, found["hint"])


def _service(service: Status) -> ServiceView:
    return ServiceView(
        multi_job=service["multi_job"],
        pool_counts=dict(service["pool_counts"]),
        pool=tuple(
            PoolServerView(s["address"], s["host"], s["state"], s["jobs"], s["age"])
            for s in service["pool"]
        ),
        running=tuple(map(_job, service["running"])),
        finished=tuple(map(_job, service["finished"])),
    )


def _job(row: Status) -> JobView:
    return JobView(
        job=row["job"],
        state=row["state"],
        workers=row["workers"],
        step=row["step"],
        about=row.get("failure") or row.get("about") or "",
        bottleneck=_bottleneck(row),
        ended=row.get("ended"),
        workers_present=row.get("workers_present", row["workers"]),
    )


def _key(kind: str, entry: Status) -> Key:
    """Return a key that identifies a process; it changes after a restart or in another job."""
    number = entry["rank"] if kind == "members" else entry["index"]
    return kind, number, entry["incarnation"], entry["pid"]


def _state(entry: Status) -> str:
    """Return a member's state as in ``gradsum status``, or "cut off" if it is disconnected."""
    if entry.get("busy"):
        return "busy"
    off = entry["state"] == "here" and not entry.get("connected", True)
    return "cut off" if off else str(entry["state"])
