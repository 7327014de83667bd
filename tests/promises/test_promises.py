"""A program written for an earlier release keeps working: what its list names is there as it was.

``VERSION.json`` is what a release offered, written by record.py. Things may be added, arguments as
optional ones behind those that were there. Only a wrong result may be corrected.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import gradsum
from tests.promises import monitoring, record
from tests.promises.shapes import Shape
from tests.support.polling import until

RELEASES = {
    file.stem: json.loads(file.read_text()) for file in Path(__file__).parent.glob("*.json")
}

every_release = pytest.mark.parametrize("release", RELEASES)


def broken_call(old: list[str], new: list[str]) -> bool:
    """Whether some call that the old parameters allow fails, or means another, with the new."""
    first, after = _positional(old), _positional(new)
    for word, now in zip(first, [*after, *[""] * len(first)], strict=False):
        if now != word and ("=" in word or now.partition("=")[0] != word):
            return True
    if any(word[0] == "*" and word.strip("*") and word not in new for word in old):
        return True
    if any(word[0] == "*" != word[1:2] and word != "*" for word in old) and len(after) > len(first):
        return True  # what *args took would go elsewhere
    named = old[len(first) :]
    known = {word.partition("=")[0] for word in old}
    added = [word for word in new if word.partition("=")[0] not in known and word[0] != "*"]
    return not set(named) - {"*"} <= set(new) or any("=" not in word for word in added)


def _positional(words: list[str]) -> list[str]:
    stars = [place for place, word in enumerate(words) if word.startswith("*")]
    return words[: stars[0]] if stars else words


def broken_object(old: Shape, new: Shape, where: str) -> Iterator[str]:
    """What a function, a class or an object has lost."""
    if isinstance(old, list) and isinstance(new, dict):  # a class can stand in for a function
        new = new.get("call")
    if isinstance(old, dict) and isinstance(new, dict):
        if gone := set(old["is"]) - set(new["is"]):
            yield f"{where} is no {', '.join(gone)}"
        if "call" in old:
            yield from broken_object(old["call"], new["call"], where)
        for name, member in old["has"].items():
            yield from broken_object(member, new["has"].get(name), f"{where}.{name}")
    elif not isinstance(old, list) or not isinstance(new, list):
        if old != new:
            yield f"{where}: was {old}, is {new}"
    elif broken_call(old, new):
        yield f"{where}({', '.join(old)}) is ({', '.join(new)})"


def broken_value(old: Shape, new: Shape, where: str) -> Iterator[str]:
    """How a returned value differs from what it was."""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for place, pair in enumerate(zip(old, new, strict=True)):
            yield from broken_value(*pair, f"{where}[{place}]")
    elif isinstance(old, dict):
        yield from broken_object(old, new, where)
    elif old != new:
        yield f"{where} returns {new}, not {old}"


def broken_entry(old: dict[str, Any], new: dict[str, Any] | None, where: str) -> Iterator[str]:
    """What an option or setting has lost."""
    for name, value in old.items():
        now = None if new is None else new.get(name)
        wider = isinstance(value, list) and isinstance(now, list) and set(value) <= set(now)
        easier = name == "required" and not now
        if not (new is not None and (now == value or wider or easier)):
            yield f"{where}: {name} was {value}, is {now}"
    if new is not None and new.get("one of") and "one of" not in old:
        yield f"{where} takes only {new['one of']}"


def check(part: str, release: str, now: dict[str, Shape], broken: Callable[..., Any]) -> None:
    old = RELEASES[release][part]
    assert old
    found = [text for name in old for text in broken(old[name], now.get(name), name)]
    assert not found, f"programs written for {release} break:\n" + "\n".join(found)


@every_release
def test_names_and_arguments_are_what_they_were(release: str) -> None:
    check("names", release, record.names(), broken_object)
    for name in RELEASES[release]["names"]:
        if name.count(".") == 1:
            assert getattr(gradsum, name.partition(".")[2]) is not None
    assert gradsum.torch.attach and gradsum.horovod.allreduce, "without an import of their own"


@every_release
def test_calls_return_what_they_did(
    release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # no gradsum.toml is near
    wanted = RELEASES[release]["returns"]
    check("returns", release, record.returns(set(wanted)), broken_value)


@every_release
def test_commands_and_options_are_what_they_were(release: str) -> None:
    check("options", release, record.options(), broken_entry)


@every_release
def test_settings_and_variables_are_what_they_were(release: str) -> None:
    check("settings", release, record.settings(), broken_entry)


def test_metrics_and_routes_are_what_they_were(tmp_path: Path) -> None:
    releases = sorted(RELEASES.keys() - {"0.1.0"})  # which had no HTTP port
    metrics: dict[str, Shape] = {}
    with monitoring.monitored_job(tmp_path) as addresses:

        def list_missing() -> list[str]:
            """Scrape again, since a rate appears only after several heartbeats of its member."""
            metrics.update(monitoring.read_metrics(addresses))
            old = (pair for release in releases for pair in RELEASES[release]["metrics"].items())
            return [text for name, it in old for text in broken_entry(it, metrics.get(name), name)]

        until(lambda: not list_missing(), 30.0, lambda: "\n".join(list_missing()))
        routes = monitoring.read_routes(addresses)
    for release in releases:
        check("metrics", release, metrics, broken_entry)
        check("routes", release, routes, broken_entry)


@pytest.mark.parametrize(
    "old, new, broken",
    [
        ("a b=1", "a b=1", False),
        ("a b=1", "a b=1 c=2", False),
        ("a b=1", "a b=1 * c=2", False),
        ("a b", "a b=1", False),
        ("a * b=1", "a b=1", False),
        ("a b=1", "a c=2 b=1", True),
        ("a b=1", "a b=2", True),
        ("a b=1", "a", True),
        ("a b=1", "a c=1", True),
        ("a b=1", "a * b=1", True),
        ("a", "a b", True),
        ("a", "a * b", True),
        ("a=1", "a", True),
        ("a *args", "a b=1 *args", True),
        ("a **more", "a", True),
        ("a **more", "a b=1 **more", False),
    ],
)
def test_which_new_parameters_break_a_call(old: str, new: str, broken: bool) -> None:
    assert broken_call(old.split(), new.split()) is broken


def test_which_changes_of_an_option_break_a_command() -> None:
    old = {"default": "None", "takes": 1, "required": False, "one of": ["a", "b"]}
    for change in ({}, {"one of": ["a", "b", "c"]}):
        assert not list(broken_entry(old, old | change, "--x"))
    for worse in ({"default": "1"}, {"takes": 0}, {"required": True}, {"one of": ["a"]}):
        assert list(broken_entry(old, old | worse, "--x")), worse
    assert list(broken_entry(old, None, "--x"))
