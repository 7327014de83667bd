"""What README.md and docs/ say is true: blocks run, links lead somewhere, packages are on the map.

The word after a fence says what becomes of a block, in a folder of its own for each document:

* ``bash run``: a shell runs it, its commands must succeed.
* ``bash run machines``: each line is a process of its own; coordinators and servers are ended once
  the others are through. Machines are loopback addresses here, the port is a free one, and the
  examples take fewer steps. A single line with ``--failover`` runs once for each of its hosts,
  with a ``--node-rank``, since all loopback addresses belong to this machine.
* ``python run``: a process runs it alone. ``python file=NAME``: it is kept, a later block runs it.
* ``output``: the block before it has printed these lines, apart from their numbers and host names.
* ``toml``: it is read as settings. ``yaml``: a test in tests/deploy_real reads it.
* ``picture``, ``hex ...``, ``decoded``: not to be run.
* ``text not run: REASON``: cannot run here.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from torch.distributed.run import get_args_parser

from gradsum import config
from gradsum.deploy.cli.arguments import _COMMANDS, parse
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.settings.runs import NAME_VARIABLE
from gradsum.settings.table import options
from tests.device.budgets import format_table
from tests.support import forks

ROOT = Path(__file__).parent.parent
PAGES = sorted(
    [
        ROOT / "README.md",
        ROOT / "CHANGELOG.md",
        ROOT / "CONTRIBUTING.md",
        ROOT / "SECURITY.md",
        ROOT / "benchmarks/README.md",
        *(ROOT / "docs").rglob("*.md"),
    ]
)
LIMIT = 600.0  # seconds a block may take on a machine that is busy with others

FENCE = re.compile(r"^```(\S[^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
VARYING = re.compile(r" ?\.\.\. ?|(?:gpu|cpu)\d|\d[\d.,]*(?:e-\d+)?(?: (?:[KMG]i)?B\b)?")
NOT_RUN = re.compile(r"picture|yaml|decoded|hex \w+|text not run: .+")


class Block(NamedTuple):
    """One fenced block of a page."""

    page: Path
    info: str
    body: str


def blocks(page: Path) -> Iterator[Block]:
    text = page.read_text(encoding="utf-8")
    found = [Block(page, *match) for match in FENCE.findall(text)]
    fences = [line for line in text.splitlines() if line.startswith("```")]
    assert len(fences) == 2 * len(found), f"{page.name}: a fence without its kind, or not closed"
    yield from found


def title(page: Path) -> str:
    return str(page.relative_to(ROOT))


PROGRAMS = [p for p in PAGES if any(b.info.startswith(("bash", "python")) for b in blocks(p))]
LONG = {"freezing.md", "moe.md"}  # every rank imports transformers


def choose_marks(page: Path) -> list[pytest.MarkDecorator]:
    if page == ROOT / "README.md":
        return [pytest.mark.fresh]
    return [pytest.mark.long] if page.name in LONG else []


def list_missing_lines(shown: str, output: str) -> list[str]:
    """Return the lines of a page that the output lacks. ``...`` stands for any text."""
    missing = []
    for line in shown.splitlines():
        pattern = ".*".join(map(re.escape, VARYING.split(line)))
        if not re.search(pattern, output):
            missing.append(line)
    return missing


class Reader:
    """Does what a page says, in a folder that starts with the examples and nothing else."""

    def __init__(self, folder: Path, page: Path) -> None:
        self.folder = folder
        self.page = page
        self._output = ""
        self._held = socket.socket()  # bound and silent: other tests are not given the port
        self._held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._held.bind(("127.0.0.1", 0))
        self.port = self._held.getsockname()[1]
        (folder / "examples").symlink_to(ROOT / "examples")
        bin_folder = str(Path(sys.executable).parent)
        self.environment = forks.extend_environment(
            os.environ
            | {"PATH": os.pathsep.join((bin_folder, os.environ["PATH"])), "OMP_NUM_THREADS": "1"}
        )

    def close(self) -> None:
        self._held.close()

    def follow(self, block: Block) -> None:
        body = block.body.replace("coordinator --keys", "coordinator --bind 10.0.0.5:7700 --keys")
        body = re.sub(r"--coordinator [\d.]+(?= )", r"\g<0>:7700", body)
        body = body.replace("10.0.0.", "127.0.0.").replace(":7700", f":{self.port}")
        body = body.replace(":7780", ":0")  # the monitoring
        body = body.replace(".stock_ddp", ".stock_ddp --steps 10")
        body = body.replace(".elastic_trainer", ".elastic_trainer --steps 12")
        name = block.info.partition(" file=")[2]
        output, self._output = self._output, ""
        if name:
            (self.folder / name).write_text(body, encoding="utf-8")
        elif block.info == "output":
            assert not list_missing_lines(block.body, output), output
        elif block.info == "python run":
            self.finish("block", self.start([sys.executable, "-c", body]))
        elif block.info == "bash run":
            self.finish(body, self.start(["bash", "-euo", "pipefail", "-c", body]))
        elif block.info == "bash run machines":
            self.machines([line for line in body.splitlines() if line and line[0] != "#"])
        elif block.info == "toml":
            file = self.folder / "block.toml"
            file.write_text(body, encoding="utf-8")
            config.load({}, {}, file)
        else:
            assert NOT_RUN.fullmatch(block.info), f"{title(self.page)}: what is {block.info!r}?"

    def start(self, words: list[str]) -> subprocess.Popen[str]:
        return subprocess.Popen(
            words,
            cwd=self.folder,
            env=self.environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def finish(self, what: str, child: subprocess.Popen[str], asked_to_end: bool = False) -> None:
        try:
            output, _ = child.communicate(timeout=LIMIT)
        except subprocess.TimeoutExpired:
            child.terminate()
            try:
                output, _ = child.communicate(timeout=15)
            except subprocess.TimeoutExpired:
                os.killpg(child.pid, signal.SIGKILL)
                output, _ = child.communicate()
            pytest.fail(f"{title(self.page)}: {what}\nnot finished in {LIMIT} s\n{output}")
        allowed = (0, -signal.SIGTERM, 128 + signal.SIGTERM) if asked_to_end else (0,)
        assert child.returncode in allowed, f"{title(self.page)}: {what}\n{output}"
        self._output += output

    def machines(self, lines: list[str]) -> None:
        master_ports = defaultdict(find_lasting_port)  # torchrun listens on all addresses

        def add_ports(line: str) -> str:
            master = re.search(r"--master-addr (\S+)", line)
            port = master_ports[master and master[1]]
            ports = f"--master-port {port} --coordinator 127.0.0.1:{self.port}"
            return line.replace("gradsum run", f"gradsum run {ports}")

        lines = [add_ports(line) for line in lines]
        if len(lines) == 1 and (listed := re.search(r"--failover ([\d.,]+) ", lines[0])):
            hosts = [f"{host}:{self.port}" for host in listed[1].split(",")]
            flags = [f"{','.join(hosts)} --node-rank {rank}" for rank in range(len(hosts))]
            lines = [lines[0].replace(listed[1], each) for each in flags]
        prefix = "GRADSUM_TRANSPORT=tcp exec"  # loopback addresses would otherwise share memory
        running = [(line, self.start(["bash", "-c", f"{prefix} {line}"])) for line in lines]
        daemons = [pair for pair in running if pair[0].split()[1] in ("coordinator", "server")]
        try:
            for line, child in running:
                if (line, child) not in daemons:
                    self.finish(line, child)
        finally:
            for _, child in daemons:
                child.terminate()
        for line, child in daemons:
            self.finish(line, child, asked_to_end=True)


@pytest.mark.parametrize(
    "page",
    [pytest.param(p, marks=choose_marks(p)) for p in PROGRAMS],
    ids=title,
)
def test_every_block_of_the_page_runs(page: Path, tmp_path: Path) -> None:
    reader = Reader(tmp_path, page)
    try:
        for block in blocks(page):
            reader.follow(block)
    finally:
        reader.close()


def test_every_block_is_run_or_says_why_not() -> None:
    kinds = re.compile(r"bash run( machines)?|python run|\w+ file=\S+|toml|output")
    for block in (block for page in PAGES for block in blocks(page)):
        assert kinds.fullmatch(block.info) or NOT_RUN.fullmatch(block.info), title(block.page)


def test_the_newest_entry_of_the_changelog_fits_a_page() -> None:
    newest = (ROOT / "CHANGELOG.md").read_text("utf-8").split("\n## ")[1]
    heading, upgrade, changes = newest.split("\n### ")
    assert len(heading.splitlines()) == 1, "the entry must begin with its upgrade steps"
    assert upgrade.startswith("Upgrading from")
    assert changes.startswith("New")
    assert len(changes.split()) <= 600
    # Every break needs its step, so only the length of a step is limited.
    assert all(len(step.split()) <= 70 for step in re.split(r"\n- |\n\n", upgrade))


def test_shown_output_may_differ_only_in_numbers_hosts_and_omissions() -> None:
    output = "a.example: sent 1.5 GiB in 3 steps (12%), as planned\n"
    shown = "gpu1: sent 900 MiB in 40 steps (7%)...\nsent 900 MiB in 40 rounds"
    assert list_missing_lines(shown, output) == ["sent 900 MiB in 40 rounds"]


def list_links(page: Path) -> list[Path]:
    names = re.findall(r"\]\(([^)#\s]+\.md)", page.read_text(encoding="utf-8"))
    return [(page.parent / name).resolve() for name in names]


def test_the_index_lists_every_page() -> None:
    index = ROOT / "docs/README.md"
    assert {*list_links(index), index} >= set((ROOT / "docs").rglob("*.md"))


def test_each_page_of_the_guide_leads_to_the_next_and_shows_an_output() -> None:
    guide = list_links(ROOT / "docs/README.md")[:7]
    assert [list_links(page)[-1] for page in guide] == [*guide[1:], ROOT / "docs/README.md"]
    for page in guide:
        kinds = {block.info.split()[0] for block in blocks(page)}
        assert "bash" in kinds and kinds & {"output", "picture"}, title(page)


def test_pages_that_the_source_names_exist() -> None:
    folders = "proto", "scheduler", "server", "worker", "deploy", "src", "benchmarks", "examples"
    texts = (file.read_text("utf-8") for top in folders for file in (ROOT / top).rglob("*.py"))
    named = {name for text in texts for name in re.findall(r"docs/[\w/-]+\.md", text)}
    assert [name for name in sorted(named) if not (ROOT / name).is_file()] == []


def anchors(page: Path) -> set[str]:
    heads = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", head.lower()).replace(" ", "-") for head in heads}


@pytest.mark.parametrize("page", PAGES, ids=title)
def test_links_lead_somewhere(page: Path) -> None:
    text = FENCE.sub("", page.read_text(encoding="utf-8"))
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if target.startswith(("https://", "http://")):
            continue
        name, _, anchor = target.partition("#")
        file = (page.parent / name).resolve() if name else page
        assert file.exists(), f"{title(page)} links to {target}"
        assert file.is_relative_to(ROOT), f"{title(page)} links to {target}"
        assert not anchor or anchor in anchors(file), f"{title(page)} links to {target}"


@pytest.mark.parametrize("page", PAGES, ids=title)
def test_tables_are_whole(page: Path) -> None:
    """A blank line ends a table: the rows after it would be shown as text."""
    text = FENCE.sub("", page.read_text(encoding="utf-8"))
    for table in re.findall(r"(?:^\|.*\n?)+", text, re.MULTILINE):
        head, line, *rows = table.splitlines()
        assert re.fullmatch(r"[|\s:-]+", line), f"a table without a head: {head}"
        columns = {len(re.findall(r"(?<!\\)\|", row)) for row in (head, line, *rows)}
        assert len(columns) == 1, f"rows of different lengths: {head}"


def test_the_budgets_of_waits_for_a_device_are_those_of_the_tests() -> None:
    assert format_table() in (ROOT / "docs/compatibility.md").read_text(), format_table()


def test_the_map_of_packages_is_that_of_the_disk() -> None:
    text = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    mapped = re.findall(r"^\| `([\w/]+)/` \|", text, re.MULTILINE)
    tops = [top for top in ROOT.glob("[a-z]*/") if top.name not in ("tests", "build", "dist")]
    inits = [file for top in tops for file in top.rglob("__init__.py")]
    assert sorted(mapped) == sorted(str(file.parent.relative_to(ROOT)) for file in inits)


def test_commands_flags_and_variables_that_pages_name_exist(
    capsys: pytest.CaptureFixture[str],
) -> None:
    helped = ""
    for command in _COMMANDS:
        with pytest.raises(SystemExit):
            parse([command, "--help"])
        helped += capsys.readouterr().out
    flags = set(re.findall(r"--[a-z][a-z-]+", helped))
    torchrun = set(re.findall(r"--[a-z][a-z-]+", get_args_parser().format_help()))
    variables = {option.variable for option in options()} | {config.CONFIG_VARIABLE, NAME_VARIABLE}
    for page in PAGES:
        if page.name == "CHANGELOG.md":  # it names what was removed
            continue
        text = page.read_text(encoding="utf-8")
        assert set(re.findall(r"GRADSUM_[A-Z]\w+", text)) <= variables, title(page)
        assert set(re.findall(r"gradsum ([a-z]+) --", text)) <= _COMMANDS.keys(), title(page)
        own = [
            line for line in text.splitlines() if "gradsum " in line and "horovodrun" not in line
        ]
        named = {(f, line) for line in own for f in re.findall(r" (--[a-z][a-z-]+)", line)}
        unknown = {f for f, line in named if f not in torchrun or "gradsum run" not in line} - flags
        assert not unknown, f"{title(page)}: {unknown}"
