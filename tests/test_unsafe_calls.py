"""Calls that turn bytes into code, as far as ruff cannot ban them (see pyproject.toml)."""

import re

FOLDERS = ("proto", "scheduler", "server", "worker", "deploy", "src")
UNSAFE = re.compile(r"(?<![\w.])(?:compile|__import__)\(|\b(?:send|recv)_pyobj\b")


def test_the_package_neither_compiles_code_nor_pickles_through_zeromq(repository):
    files = [file for folder in FOLDERS for file in (repository / folder).rglob("*.py")]
    assert files
    assert [(file, call) for file in files for call in UNSAFE.findall(file.read_text())] == []
