"""The page of a job that hangs, in a real browser. PICTURES names a folder for its pictures."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy_real.browser import Browser
from tests.support.daemons import START, Daemons
from tests.support.polling import until

pytestmark = pytest.mark.deploy

WORKER = Path(__file__).with_name("hanging_worker.py")
PLACE = f"in <img> ({WORKER.name}:"


def test_the_page_names_the_place_of_a_hang_also_after_the_end(tmp_path: Path) -> None:
    pictures = Path(os.environ.get("PICTURES") or tmp_path)
    with closing(Daemons(tmp_path)) as daemons, closing(Browser()) as browser:

        def text(element: str) -> str:
            return str(browser.js(f"return document.getElementById('{element}').innerText"))

        def shows(element: str, part: str) -> None:
            until(lambda: part in text(element), START, lambda: f"{part} in {text(element)}")

        def take_pictures(name: str) -> None:
            assert "Limited by" not in browser.js("return document.body.innerText")
            for width in (380, 1280):
                browser.resize(width)
                assert browser.js("return document.documentElement.scrollWidth") == width
                browser.picture(pictures / f"hang-{name}-{width}.png")

        daemons.start(3, 0, 1, "--jobs", "2", "--http", "127.0.0.1:0")
        daemons.gradsum("server", "--coordinator", daemons.address)
        job = {"GRADSUM_COORDINATOR": daemons.address, "GRADSUM_JOB": "ann", "WORLD_SIZE": "3"}
        words = [sys.executable, str(WORKER), str(tmp_path / "hang")]
        workers = [daemons.spawn(words, RANK=rank, **job) for rank in "012"]
        until(lambda: "monitoring on" in daemons.coordinator.out, START, "the page's address")
        browser.resize(1280)
        browser.open(daemons.coordinator.out.partition("monitoring on ")[2].split()[0] + "#job=ann")
        shows("origin", WORKER.name)
        shows("limit", "time")  # some bottleneck has been measured

        (tmp_path / "hang").touch()
        shows("notice", PLACE)
        assert "for rank 2" in text("notice") and text("state") == "stalled"
        shows("members", "awaited")
        take_pictures("job")

        browser.js("location.hash = '#service'")
        shows("running", PLACE)
        assert "stalled" in text("running") and PLACE in text("notice")
        take_pictures("service")

        for worker in workers:
            worker.terminate()
        shows("finished", PLACE)
        take_pictures("history")
        browser.js("location.hash = '#finished=1'")
        shows("notice", PLACE)
        assert "started" in text("origin") and "probe from" not in text("events")
        take_pictures("finished")
        assert browser.js("return document.images.length") == 0
        assert browser.complaints() == []
