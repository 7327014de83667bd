"""What the manual of a release has shown still exists, or the changelog has its upgrade step.

``VERSION.json`` is the documented interface of a release, as record.py has written it.
"""

import copy
import json
import re
from pathlib import Path

import pytest

from tests.promises.interface import read_interface
from tests.promises.record import has_word, join_code
from tests.support import ROOT

RECORDS = {file.stem: json.loads(file.read_text()) for file in Path(__file__).parent.glob("*.json")}


def list_spellings(place, name):
    """Return the ways to name an entry. A setting, its flag and its variable are one thing."""
    if not place.startswith(("flags", "settings", "variables")):
        return [name]
    key = re.sub(r"^--(no-)?|^GRADSUM_", "", name).replace("-", "_").lower()
    return [name, key, f"GRADSUM_{key.upper()}", "--" + key.replace("_", "-")]


def list_unannounced_breaks(release, record, interface, changelog):
    """Return what is gone or has changed, unless a newer entry of the changelog has it as code."""
    newer, heading, _ = changelog.partition(f"\n## {release} ")
    assert heading, f"the changelog has no entry for {release}"
    announced = join_code([newer])
    breaks = []
    for place, entries in record.items():
        owner = re.split(r"[ .]", place)[-1]
        if place not in interface and has_word(announced, owner):
            continue  # a function takes its arguments along, and a command its flags
        now = interface.get(place, {})
        for name, value in entries.items():
            if any(has_word(announced, word) for word in list_spellings(place, name)):
                continue
            if name not in now:
                breaks.append(f"{place}: {name} is gone")
            elif value is not None and now[name] != value:
                breaks.append(f"{place}: {name} was {value}, and is {now[name]}")
    return breaks


@pytest.fixture(scope="module")
def interface(tmp_path_factory):
    return read_interface(tmp_path_factory.mktemp("job"))


@pytest.mark.parametrize("release", RECORDS)
def test_the_changelog_names_every_break(release, interface):
    changelog = (ROOT / "CHANGELOG.md").read_text()
    breaks = list_unannounced_breaks(release, RECORDS[release], interface, changelog)
    advice = "restore these, or name them in backticks in an upgrade step of CHANGELOG.md:"
    assert not breaks, "\n".join([advice, *breaks])


def check_planted(interface, newer="", older=""):
    changelog = f"# Changelog\n\n## Unreleased\n\n{newer}\n\n## 0.9.0 (2027-01-05)\n\n{older}\n"
    return list_unannounced_breaks("0.9.0", RECORDS["0.9.0"], interface, changelog)


@pytest.mark.parametrize(
    ("place", "name", "step"),
    [
        ("names of gradsum", "barrier", "`gradsum.barrier()`"),
        ("arguments of gradsum.push_pull", "priority", "`push_pull(priority=)`"),
        ("attributes of gradsum.Pipeline", "grad_norm", "`pipe.grad_norm`"),
        ("commands", "keygen", "`gradsum keygen`"),
        ("flags of gradsum launch", "--grace", "`--grace 5`"),
        ("flags of gradsum launch", "--no-condense", "`condense`"),
        ("settings", "nan_guard", "`--nan-guard`"),
        ("variables", "GRADSUM_LEASE", "`lease`"),
        ("metrics", "gradsum_steps_total", "`gradsum_steps_total`"),
        ("keys of gradsum status", "worker_release", "`worker_release`"),
    ],
)
def test_a_removal_needs_its_name_as_code_in_a_newer_entry(place, name, step):
    planted = copy.deepcopy(RECORDS["0.9.0"])
    del planted[place][name]
    expected = [f"{place}: {name} is gone"]
    assert check_planted(planted) == expected
    assert check_planted(planted, older=step) == expected
    assert check_planted(planted, newer=step.strip("`")) == expected
    assert check_planted(planted, newer=f"`{name}_other`, `other-{name}`") == expected
    assert check_planted(planted, newer=step) == []


def test_a_changed_default_needs_a_step_and_an_addition_does_not():
    planted = copy.deepcopy(RECORDS["0.9.0"])
    planted["settings"] |= {"drift": "error", "new": "1"}
    assert check_planted(planted) == ["settings: drift was warn, and is error"]
    assert check_planted(planted, newer="`drift`") == []


def test_only_a_removed_function_covers_its_arguments():
    planted = copy.deepcopy(RECORDS["0.9.0"])
    del planted["arguments of gradsum.declare"]["policy"]
    assert check_planted(planted, "`declare`") == ["arguments of gradsum.declare: policy is gone"]
    del planted["arguments of gradsum.declare"]
    del planted["names of gradsum"]["declare"]
    assert check_planted(planted, "`declare`") == []
