"""What a server's flight record says: which contributions counted, whom open rounds lack."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from gradsum.server.network.recorder import Recorder
from tests.sim.build import OneServer, array, spec


class Recorded(OneServer):
    """An engine whose events are noted, as its shard does."""

    recorder: Recorder | None = None

    def __init__(self, folder: Path, **changes: Any) -> None:
        super().__init__(spec("a"), spec("b", 512), workers=3, **changes)
        self.recorder = Recorder(str(folder), self.engine)
        self._folder = folder

    def feed(self, event):
        actions = super().feed(event)
        if self.recorder is not None:
            self.recorder.saw(event)
        return actions

    def send(self, frame):
        self.recorder.record_frames([frame])

    def record(self) -> tuple[dict[str, Any], list[dict[str, Any]]]:
        """The first line of the file, and the others."""
        assert self.recorder is not None
        self.recorder.dump("why", "c", 5)
        (path,) = self._folder.iterdir()
        head, *events = map(json.loads, path.read_text().splitlines())
        return head, events


def test_open_rounds_name_the_ranks_that_they_lack(tmp_path: Path) -> None:
    server = Recorded(tmp_path)
    server.push(0, 1, array(*[1] * 4))
    for index in (0, 1):
        for rank in (0, 2):
            server.push(rank, 1, bytearray(1024), key=1, index=index)
    head, events = server.record()
    rounds = [(r["tensor"], r["version"], r["missing"], r["slices"]) for r in head["rounds"]]
    assert sorted(rounds) == [("a", 1, [1, 2], 1), ("b", 1, [1], 2)]
    assert (head["role"], head["number"], len(events)) == ("server", 5, 5)


def test_a_contribution_counts_once_and_the_last_completes_the_sum(tmp_path: Path) -> None:
    server = Recorded(tmp_path)
    for rank in (0, 0, 1, 2):
        server.push(rank, 1, array(*[1] * 4))
    head, events = server.record()
    assert head["rounds"] == []
    assert [(e["kind"], e.get("peer")) for e in events] == [
        ("push", 0),
        ("push not counted", 0),
        ("push", 1),
        ("push", 2),
        ("complete", None),
        ("sum", 0),
        ("sum", 1),
        ("sum", 2),
    ]
    assert {(e["tensor"], e["version"], e["slice"]) for e in events} == {("a", 1, 0)}
