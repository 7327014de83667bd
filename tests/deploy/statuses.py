"""Builds status replies, and renders them as ``gradsum top`` does."""

from __future__ import annotations

import copy
import json
from typing import Any

from gradsum.deploy.inspect.top.as_json import format_json
from gradsum.deploy.inspect.top.render import Viewport, render
from gradsum.deploy.terminal_text import draw
from gradsum.proto.codec import pack, unpack
from gradsum.proto.control import Heartbeat
from gradsum.scheduler.coordinator.job_meter import JobMeter
from gradsum.scheduler.coordinator.members.member import Member, MemberState
from gradsum.scheduler.coordinator.status.job_status import JobStatus, read_status
from tests.scheduler.driver import hello

MIB = 1 << 20


def member(rank: int, step: int = 0, at: float = 0.0, **more: Any) -> dict[str, Any]:
    """A worker that ended ``step`` at ``at`` by its own clock."""
    info = {"passed": (step, at), "pushed": step * MIB, "pulled": 0, **more.pop("info", {})}
    return {
        "rank": rank,
        "host": "node",
        "pid": 100 + rank,
        "incarnation": rank,
        "state": "here",
        "connected": True,
        "age": 0.25,
        "busy": False,
        "step": step,
        "idle": 0.5,
        "info": info,
    } | more


def status(*members: dict[str, Any], **more: Any) -> dict[str, Any]:
    server = {
        "index": 0,
        "host": "cpu",
        "pid": 7,
        "incarnation": 99,
        "state": "here",
        "connected": True,
        "age": 0.25,
        "info": {"bytes_in": members[0]["step"] * MIB if members else 0, "load": 0.5},
    }
    return {
        "release": "1.0",
        "worker_release": "1.0",
        "job": "digits",
        "state": "running",
        "workers": len(members),
        "servers_expected": 1,
        "members": list(members),
        "servers": [server],
    } | more


class Meter:
    """Adds rates to successive replies, as a coordinator would whose members they describe."""

    def __init__(self) -> None:
        self.meter = JobMeter()
        self._members: dict[int, Member] = {}

    def add(self, reply: dict[str, Any], now: float) -> JobStatus:
        reply = copy.deepcopy(reply)
        groups = {"worker": "members", "server": "servers", "relay": "relays"}
        members = [
            self._beat(role, entry, now)
            for role, key in groups.items()
            for entry in reply.get(key, ())
        ]
        self.meter.add_sample([each for each in members if each.present], now, now)
        steps = [each["step"] for each in reply["members"] if each["state"] == "here"]
        reply["step"] = min(steps, default=None)
        self.meter.extend(reply, now)
        return read_status(unpack(pack(reply)))

    def json(self, reply: dict[str, Any], now: float) -> Any:
        """Return what ``gradsum top --json`` prints."""
        return json.loads(json.dumps(format_json(self.add(reply, now))))

    def _beat(self, role: str, entry: dict[str, Any], now: float) -> Member:
        number = entry["incarnation"]
        new = Member(hello(role), entry.get("rank", 0), number, b"", b"", now)
        member = self._members.setdefault(number, new)
        member.beat(Heartbeat(b"", entry.get("step", 0), 1, 0, b"", 0.0, entry["info"]))
        member.heard = now - entry["age"]
        member.state = MemberState(entry["state"])
        return member


def text(meter: Meter, reply: dict[str, Any], now: float, **frame: Any) -> list[str]:
    shown = Viewport(**{"width": 80} | frame)
    return [draw(line, shown.width, color=False) for line in render(meter.add(reply, now), shown)]
