"""Which frame of a stack is the place of a hang."""

from __future__ import annotations

import pytest

import gradsum
from gradsum.tracing import recorder
from gradsum.tracing.places import Frame, find_place

LIB = "/usr/lib/python3.14"
SITE = f"{LIB}/site-packages"
RUNPY = "<frozen runpy>"
SELECT = f"{LIB}/selectors.py"
LOADER = f"{SITE}/torch/utils/data/dataloader.py"
TRAINER = f"{SITE}/transformers/trainer.py"


def make_stack(*files: str) -> list[Frame]:
    return [Frame(f"f{index}", file, index) for index, file in enumerate(files)]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (["/me/ddp.py", "/me/data.py"], "f1 (data.py:1)"),
        (["/me/ddp.py", gradsum.__file__, f"{SITE}/gradsum/a.py", SELECT], "f0 (ddp.py:0)"),
        (["/me/a.py", TRAINER, "/me/b.py", "/tmp/torchinductor_me/c.py"], "f2 (b.py:2)"),
        (
            ["/me/a.py", TRAINER, LOADER, SELECT],
            "f0 (a.py:0), inside f2 (torch/utils/data/dataloader.py:2)",
        ),
        (
            [RUNPY, f"{SITE}/app/__main__.py", f"{SITE}/app/fit.py", TRAINER],
            "f2 (app/fit.py:2), inside f3 (transformers/trainer.py:3)",
        ),
        (["/venv/bin/app", f"{SITE}/app/cli.py", SELECT], "f1 (app/cli.py:1)"),
        (["<string>", f"{SITE}/torch/a.py"], "f0 (<string>:0), inside f1 (torch/a.py:1)"),
        ([SELECT], "f0 (selectors.py:0)"),
        (["/me/\udcff\n.py"], "f0 (??.py:0)"),
    ],
)
def test_the_place_is_in_the_script(files: list[str], expected: str) -> None:
    assert str(find_place(make_stack(*files))) == expected


def test_a_place_is_short() -> None:
    frames = [Frame("f" * 999, f"/me/{'a' * 999}.py", 1), Frame("g" * 999, TRAINER + "b" * 999, 2)]
    assert len(str(find_place(frames))) < 400


def test_a_flight_record_keeps_the_script_under_a_deep_library() -> None:
    lines = recorder._format_stack(make_stack("/me/my train.py", *[TRAINER] * 50))
    assert len(lines) == recorder.FRAMES
    assert str(find_place(recorder.parse_stack(lines))).startswith("f0 (my train.py:0), inside f50")
