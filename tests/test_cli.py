"""The command line: options alike with - and _, errors without tracebacks, codes by kind."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.deploy.cli import entry_point as cli
from gradsum.deploy.cli.arguments import parse
from gradsum.deploy.cli.entry_point import _child_variables
from gradsum.deploy.cli.exit_codes import MEANINGS
from gradsum.errors import (
    ConfigError,
    GradsumError,
    NotBuilt,
    PeerLost,
    Refused,
    Unreachable,
    UsageError,
)

COMMANDS = (
    "coordinator",
    "server",
    "launch",
    "status",
    "jobs",
    "stop",
    "top",
    "tune",
    "doctor",
    "bench",
    "plan",
    "trace",
    "keygen",
    "completion",
    "man",
    "version",
)


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def usage_error(*words: str) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main(words)
    assert caught.value.code == 2


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main([command, "--help"])
    assert caught.value.code == 0
    assert f"gradsum {command}" in capsys.readouterr().out


def test_help_lists_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        cli.main(["--help"])
    out = capsys.readouterr().out
    assert all(command in out for command in COMMANDS)


def test_help_leads_with_the_launchers(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        cli.main(["--help"])
    overview, _, listing = capsys.readouterr().out.partition("  COMMAND\n")
    assert "--max-restarts" in overview
    assert "--failover" in overview
    assert [word for word in listing.split() if word in ("run", "launch", "keygen")] == [
        "run",
        "launch",
        "keygen",
    ]


@pytest.mark.parametrize("command", ["run", "launch"])
def test_a_launchers_help_has_a_valid_example_and_no_fixed_address(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        cli.main([command, "--help"])
    text = " ".join(capsys.readouterr().out.replace("\\\n", "").split())
    assert "(default 127.0.0.1)" not in text
    args = parse(text.rpartition(": gradsum ")[2].replace("$NODE", "0").split())
    assert (args.command, args.keys, args.words[-1]) == (command, "keys", "train.py")


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["version"]) == 0
    text = capsys.readouterr().out
    assert cli.main(["version", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["gradsum"] in text


def test_version_is_that_of_the_package(capsys, repository):
    project = tomllib.loads((repository / "pyproject.toml").read_text())["project"]
    cli.main(["version"])
    assert capsys.readouterr().out.split() == ["gradsum", project["version"]]


def test_version_is_also_an_option(capsys: pytest.CaptureFixture[str]) -> None:
    cli.main(["version"])
    said = capsys.readouterr().out
    with pytest.raises(SystemExit) as caught:
        cli.main(["--version"])
    assert (caught.value.code, capsys.readouterr().out) == (0, said)


def test_without_arguments_it_lists_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    usage_error()
    err = capsys.readouterr().err
    assert all(command in err for command in COMMANDS)


@pytest.mark.parametrize(
    "words", ["version", "--help", "launch --help", "man", "doctor", "keygen keys"]
)
def test_output_that_is_not_read_to_its_end_is_no_error(words: str) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "gradsum", *words.split()]
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, timeout=60, check=False)
    os.close(writer)
    assert done.stderr == b""
    assert done.returncode == 141 or (words.endswith("--help") and done.returncode == 0)


def test_an_error_that_nobody_reads_keeps_its_exit_code() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "gradsum", "server"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=writer, timeout=60, check=False)
    os.close(writer)
    assert (done.returncode, done.stdout) == (2, b"")


def test_output_that_does_not_fit_is_an_error_without_a_traceback() -> None:
    with open("/dev/full", "wb") as full:
        words = [sys.executable, "-m", "gradsum", "version"]
        done = subprocess.run(words, stdout=full, stderr=subprocess.PIPE, timeout=60, check=False)
    text = b"gradsum: cannot write the output: No space left on device\n"
    assert (done.returncode, done.stderr) == (1, text)


def test_a_port_file_that_cannot_be_written_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "missing" / "address"
    words = ["coordinator", "--bind", "127.0.0.1:0", "--workers", "1", "--servers", "1"]
    assert cli.main([*words, "--port-file", str(file)]) == 2
    assert f"gradsum: cannot write {file}: No such file" in capsys.readouterr().err


def test_a_pipe_that_breaks_elsewhere_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(args: object) -> int:
        reader, writer = os.pipe()
        os.close(reader)
        with open(writer, "wb", buffering=0) as pipe:
            return pipe.write(b"1")

    monkeypatch.setattr(cli, "_COMMANDS", {"version": fail})
    with pytest.raises(BrokenPipeError):
        cli.main(["version"])


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("lanch", "launch"),
        ("coord", "coordinator"),
        ("launch --nproc 2 train.py", "--nproc-per-node"),
        ("launch --nproc=2 -- train.py", "--nproc-per-node"),
        ("launch -np 2 train.py", "--nproc-per-node"),
        ("launch --node_rnak 2 -- train.py", "--node-rank"),
        ("status --tiemout 3", "--timeout"),
        ("bench push-pull --tens 3", "--tensors"),
    ],
)
def test_what_is_misspelt_or_shortened_is_refused_with_what_was_meant(
    words: str, meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    usage_error(*words.split())
    assert f"; did you mean {meant}?" in capsys.readouterr().err


def test_help_is_a_command_too(capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["help"], ["help", "keygen"]):
        with pytest.raises(SystemExit) as caught:
            cli.main(words)
        assert caught.value.code == 0
        assert " ".join(["gradsum", *words[1:]]) in capsys.readouterr().out


def test_dashes_and_underscores_are_alike_before_the_script_only() -> None:
    args = parse(["launch", "--nproc_per_node", "3", "--slice_bytes=2M", "a.py", "--my_opt"])
    assert (args.nproc_per_node, args.slice_bytes, args.words) == (3, "2M", ["a.py", "--my_opt"])


def test_settings_are_options() -> None:
    args = parse(["server", "--coordinator", "h:1", "--credit-bytes", "3M", "--insecure"])
    assert (args.coordinator, args.credit_bytes, args.insecure) == ("h:1", "3M", True)
    assert args.deterministic is None, "not given is not the same as off"


@pytest.mark.parametrize(
    "flag", ["--max-tensors", "--max-job-bytes", "--tune-file", "--http-token"]
)
def test_a_flag_that_cannot_reach_the_coordinator_is_refused(flag, monkeypatch, capsys):
    monkeypatch.setattr("gradsum.deploy.launch.run.become_reaper", lambda: None)
    monkeypatch.setattr("gradsum.deploy.launch.run.Launcher.run", lambda launcher: 0)
    for where, count in ("--coordinator=127.0.0.1:1", 1), ("--standalone", 0):
        assert bool(cli.main(["launch", where, flag, "16777216", "--", "true"])) == bool(count)
        assert capsys.readouterr().err.count(f"{flag} cannot apply to a job on a sep") == count


@pytest.mark.parametrize("command", ["launch", "server", "doctor"])
def test_data_plane_flags_reach_child_processes(command: str) -> None:
    script = ["a.py"] if command == "launch" else []
    assert parse([command, *script]).encrypt is None
    assert parse([command, "--encrypt", *script]).encrypt is True
    args = parse([command, "--no-encrypt", "--connections", "3", "--io-threads", "2", *script])
    child = load({}, _child_variables(args, load({}, {})))
    assert (child.encrypt, child.connections, child.io_threads) == (False, 3, 2)


@pytest.mark.parametrize(
    "words",
    [
        [],
        ["nonsense"],
        ["coordinator", "--workers", "0", "--servers", "1"],
        ["launch", "--servers", "-1", "--", "x"],
        ["launch", "--grace", "nan", "--", "x"],
        ["status", "--time", "3"],
    ],
)
def test_wrong_usage_ends_with_2(words: list[str]) -> None:
    usage_error(*words)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("a"), 2),
        (UsageError("a"), 2),
        (NotBuilt("a"), 2),
        (Unreachable("a"), 3),
        (PeerLost("a"), 4),
        (Refused("a"), 1),
        (GradsumError("a"), 1),
    ],
)
def test_exit_code_by_kind_of_error(
    error: GradsumError,
    code: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def fail(args: object) -> int:
        raise type(error)("it broke", hint="repair it")

    monkeypatch.setattr(cli, "_COMMANDS", {"version": fail})
    assert cli.main(["version"]) == code
    assert capsys.readouterr().err == "gradsum: it broke\n  hint: repair it\n"
    assert code in MEANINGS


def test_bad_setting_is_named_with_its_flag(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["doctor", "--slice-bytes", "abc"]) == 2
    err = capsys.readouterr().err
    assert "--slice-bytes" in err
    assert "'abc'" in err


def test_missing_coordinator_is_said_with_all_ways_to_set_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert cli.main(["server"]) == 2
    err = capsys.readouterr().err
    assert "--coordinator" in err
    assert "GRADSUM_COORDINATOR" in err


def test_listening_beyond_loopback_needs_to_be_asked_for(
    capsys: pytest.CaptureFixture[str],
) -> None:
    words = ["coordinator", "--workers", "1", "--servers", "1", "--bind"]
    for address in ("0.0.0.0:0", "192.0.2.1:0", "0:0", "0x0:0", "[::0]:0"):
        assert cli.main([*words, address]) == 2
        assert address.removesuffix(":0").strip("[]") in capsys.readouterr().err


def test_nobody_is_told_an_address_that_means_all_interfaces(
    capsys: pytest.CaptureFixture[str], unused_address: str
) -> None:
    for address in ("0.0.0.0", "0", "::"):
        assert cli.main(["server", "--coordinator", unused_address, "--advertise", address]) == 2
        assert f"--advertise {address} means all interfaces" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--", "missing.py"], "does not exist"),
        (["--standalone", "--coordinator", "h:1", "--", "true"], "--standalone"),
        (["--servers", "2", "--", "true"], "--servers needs --standalone"),
        (["--standalone", "--nnodes", "2", "--node-rank", "0", "--", "true"], "one launcher"),
        (["--nproc-per-node", "2", "--", "true"], "need a coordinator"),
        (["--nnodes", "2", "--", "true"], "--node-rank"),
        (["--join", "--standalone", "--", "true"], "--coordinator HOST:PORT only"),
        (["--join", "--", "true"], "not set: coordinator"),
        (["--"], "nothing to run"),
        (["--credit-bytes", "0", "--", "true"], "--credit-bytes"),
    ],
)
def test_launch_refuses_what_cannot_work(
    words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["launch", *words]) == 2
    assert message in capsys.readouterr().err


def test_a_port_file_is_for_one_server(
    capsys: pytest.CaptureFixture[str], unused_address: str
) -> None:
    words = ["server", "--coordinator", unused_address, "--shards", "2", "--port-file", "address"]
    assert cli.main(words) == 2
    assert "--port-file cannot be combined with --shards 2" in capsys.readouterr().err


def test_a_missing_script_is_refused_before_anything_heavy_is_imported(tmp_path: Path) -> None:
    words = ["-X", "importtime", "-m", "gradsum", "launch", "--standalone", "--", "python", "no.py"]
    done = subprocess.run(
        [sys.executable, *words], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "gradsum: script 'no.py' does not exist" in done.stderr.splitlines()
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "gradsum.deploy.cli.entry_point" in imported
    assert not imported & {"torch", "numpy", "zmq", "uvloop"}


def test_launch_gives_settings_to_its_children(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text("lease = 11")
    (tmp_path / "show.py").write_text(
        "import os, sys\n"
        "names = ('GRADSUM_SLICE_BYTES', 'GRADSUM_DETERMINISTIC', 'GRADSUM_JOB')\n"
        "print(*[os.environ[n] for n in names], sys.argv[1:])\n"
        "print(os.environ['GRADSUM_CONFIG'])\n"
    )
    words = ["--config", "a.toml", "--slice-bytes", "4K", "--deterministic", "--job", "j"]
    done = subprocess.run(
        [sys.executable, "-m", "gradsum", "launch", *words, "--", "python", "show.py", "--", "-m"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.stdout.splitlines() == ["[w0] 4K 1 j ['--', '-m']", f"[w0] {tmp_path / 'a.toml'}"]
    assert (done.returncode, done.stderr) == (0, "")


def test_launch_says_once_that_a_variable_means_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRADSUM_SLICE_BYTE", "7")
    words = ["launch", "--standalone", "--servers", "2", "--", "true"]
    done = subprocess.run(
        [sys.executable, "-m", "gradsum", *words],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0
    assert done.stderr.count("GRADSUM_SLICE_BYTE has no effect") == 1
    assert "did you mean GRADSUM_SLICE_BYTES?" in done.stderr
