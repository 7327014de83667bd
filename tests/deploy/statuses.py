"""Builds status replies, and renders them as ``gradsum top`` does."""

from __future__ import annotations

from typing import Any

from gradsum.deploy.terminal_text import draw
from gradsum.deploy.top.render import Viewport, render
from gradsum.deploy.top.tracker import JobTracker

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


def text(tracker: JobTracker, reply: dict[str, Any], now: float, **frame: Any) -> list[str]:
    shown = Viewport(**{"width": 80} | frame)
    view = tracker.add(reply, now)
    return [draw(line, shown.width, color=False) for line in render(view, tracker.steps, shown)]
