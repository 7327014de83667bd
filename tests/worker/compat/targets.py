"""Checks the table of patches, and renders it for the manual. Run this module to rewrite that."""

import re
from functools import reduce
from importlib import import_module
from pathlib import Path

from gradsum.worker.compat import patches
from gradsum.worker.compat.library_versions import is_older
from gradsum.worker.compat.patching import Patch

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "compatibility.md"
PATCHES = [each for each in vars(patches).values() if type(each) is Patch]
GROUPS = [each for each in vars(patches).values() if type(each) is tuple]
PATCHES += [each for group in GROUPS for each in group if type(each) is Patch]
TARGETS = [(target, patch) for patch in PATCHES for target in patch.targets.split()]


def check_target(target, patch):
    module, _, path = target.replace("*", "mixtral").partition(":")
    import_module(library := module.partition(".")[0])
    is_early = patch.since and is_older(library, patch.since)
    if not is_early:
        *parents, names = path.split(".")
        owner = reduce(getattr, parents, import_module(module))
        assert any(hasattr(owner, name) for name in names.split("|")), f"{target} does not exist"


def find_private_names(file):
    text = (ROOT / "worker" / "compat" / f"{file}.py").read_text("utf-8")
    return set(re.findall(r'(?:[\w)]\.|"|import )(_[a-zA-Z]\w+)', text))


def read_words(*modules):
    """Return the words in the sources of these modules, some of which take seconds to import."""
    words = set()
    for name in modules:
        library, *parts = name.split(".")
        path = Path(import_module(library).__file__).parent.joinpath(*parts)
        file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
        words.update(re.findall(r"\w+", file.read_text("utf-8")))
    return words


def render_page():
    rows = {}
    for target, patch in TARGETS:
        name = target.partition(":")[2].partition("|")[0]
        rows.setdefault(patch.trigger.value, {})[f"`{name}`"] = None
    lines = [f"| {trigger} | {', '.join(names)} |\n" for trigger, names in rows.items()]
    before, after = re.split(r"(?m)^\| installed by \|.*\n(?:\|.*\n)*", PAGE.read_text("utf-8"))
    return f"{before}| installed by | patched |\n|---|---|\n{''.join(lines)}{after}"


if __name__ == "__main__":
    PAGE.write_text(render_page(), "utf-8")
