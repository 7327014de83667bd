"""The folders of pyproject.toml, the links in src/gradsum and the disk are equal."""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import tomllib
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
SETUPTOOLS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
TOP_LEVEL = """
.ci .github .gitignore .importlinter .python-version CHANGELOG.md CONTRIBUTING.md LICENSE
MANIFEST.in Makefile README.md SECURITY.md benchmarks constraints.txt deploy docs examples proto
pyproject.toml scheduler scripts server setup.py src tests worker
"""


@pytest.mark.skipif(not (ROOT / ".git").exists() or not shutil.which("git"), reason="needs a clone")
def test_git_tracks_only_the_listed_top_level() -> None:
    command = ["git", "-c", f"safe.directory={ROOT}", "ls-files", "-z"]
    paths = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60).split("\0")
    assert {path.split("/")[0] for path in paths if path} == set(TOP_LEVEL.split())


def packages_on_disk() -> set[str]:
    """Every folder with Python files below src/gradsum, through its links, as a package name."""
    found = {"gradsum"}
    for link in (ROOT / "src" / "gradsum").iterdir():
        if link.is_dir():
            folders = {file.parent for file in link.resolve().rglob("*.py")}
            parts = {folder.relative_to(link.resolve()).parts for folder in folders}
            found |= {".".join(("gradsum", link.name, *rest)) for rest in parts}
    return found


def test_every_package_has_an_init() -> None:
    for name in packages_on_disk():
        folder = ROOT / "src" / Path(*name.split("."))
        assert (folder / "__init__.py").is_file(), f"{folder} has no __init__.py"


def test_links_lead_to_the_mapped_folders() -> None:
    for name, folder in SETUPTOOLS["package-dir"].items():
        path = ROOT / "src" / Path(*name.split("."))
        assert path.resolve() == ROOT / folder
        if "." in name:
            assert str(path.readlink()) == f"../../{folder}", "a link must work in every clone"


def test_no_folder_is_importable_at_top_level_only() -> None:
    links = {p.name for p in (ROOT / "src" / "gradsum").iterdir() if p.is_symlink()}
    mapped = {name.split(".")[1] for name in SETUPTOOLS["package-dir"] if "." in name}
    assert links == mapped


def test_marked_as_typed() -> None:
    assert (ROOT / "src" / "gradsum" / "py.typed").is_file()
    assert SETUPTOOLS["package-data"]["gradsum"] == ["py.typed"]


def modules() -> dict[str, Path]:
    """All modules by name, packages without theirs."""
    found = {}
    for name in packages_on_disk():
        for file in (ROOT / "src" / Path(*name.split("."))).glob("*.py"):
            if file.stem != "__init__":
                found[f"{name}.{file.stem}"] = file
    return found


def imported(file: Path, known: dict[str, Path]) -> set[str]:
    """Modules that a file imports, type-only imports included."""
    found = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module:
            found |= {node.module, *(f"{node.module}.{each.name}" for each in node.names)}
    return found & known.keys()


def test_no_module_imports_itself_by_way_of_others() -> None:
    known = modules()
    order = TopologicalSorter({name: imported(file, known) for name, file in known.items()})
    assert len(list(order.static_order())) == len(known)


def test_no_test_module_is_imported() -> None:
    """Shared helpers belong in plain modules. The worker's tests do not follow this rule yet."""
    statement = re.compile(r"^ *(?:from (\S+) )?import (\([^)]*\)|.*)", re.MULTILINE)
    for file in (ROOT / "tests").rglob("*.py"):
        for module, names in statement.findall(file.read_text()):
            if file.parent.name != "units":  # these repeat tests of the worker on a device
                assert not re.search(r"\btest_", f"{module} {names}"), file


def test_one_module_creates_network_namespaces() -> None:
    creation = re.compile(r"netns\W+add\b|unshare\b[^\])]{0,80}[ \"'](--net|-r?n)\b|CLONE_NEW[N]ET")
    files = [*(ROOT / "tests").rglob("*.py"), *(ROOT / "benchmarks").rglob("*.py")]
    found = [file for file in files if creation.search(file.read_text())]
    assert found == [ROOT / "benchmarks/harness/namespaces.py"]
