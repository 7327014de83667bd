"""With ``strict``, a warning of a wrong result fails the process, wherever it is given."""

import subprocess
import sys

import pytest

from gradsum.errors import StrictError
from gradsum.settings.node_files import WRONG_RESULT
from tests.support import PROCESS_LIMIT, clean_environment

PRELUDE = """
import atexit, contextlib, logging, sys, threading, weakref
from gradsum import strict
from gradsum.settings.table import Settings
logging.basicConfig(format="%(levelname)s %(name)s %(funcName)s: %(message)s")

def warn():
    strict.warn_of_result(logging.getLogger("gradsum.worker"), "%d%% are lost", 5)

class Session:
    settings = Settings(strict=True)
    def fail(self, error):
        print("failed:", error.message)

def generate():
    try:
        yield
    finally:
        warn()
"""
PLACES = {
    "plain": "warn()",
    "caught": "with contextlib.suppress(Exception): warn()\nsys.exit(0)",
    "thread": "threading.Thread(target=warn).start()",
    "finalizer": "weakref.finalize(Session(), warn)",
    "generator": "next(generate())",
    "exit handler": "atexit.register(warn)",
    "teardown": "kept = generate(); next(kept)",
}
SESSION = "atexit.register(print, 'left'); strict.follow_session(session := Session())\n"
MESSAGE = f"{StrictError.PREFIX}5% are lost"


def run(folder, script, **variables):
    words, env = [sys.executable, "-c", PRELUDE + script], clean_environment() | variables
    return subprocess.run(
        words, cwd=folder, env=env, capture_output=True, text=True, timeout=PROCESS_LIMIT
    )


def test_without_the_setting_it_is_the_callers_warning(tmp_path):
    done = run(tmp_path, "warn()", GRADSUM_NODE=str(tmp_path))
    assert (done.returncode, done.stderr) == (0, "WARNING gradsum.worker warn: 5% are lost\n")
    assert not (tmp_path / WRONG_RESULT).exists()


@pytest.mark.parametrize("place", PLACES)
def test_the_process_fails_and_tells_its_launcher(tmp_path, place):
    done = run(tmp_path, PLACES[place], GRADSUM_STRICT="1", GRADSUM_NODE=str(tmp_path))
    assert done.returncode == 1 and MESSAGE in done.stderr, done.stderr
    assert "WARNING" not in done.stderr and (tmp_path / WRONG_RESULT).exists()


@pytest.mark.parametrize("place", ["caught", "thread", "exit handler"])
def test_the_session_fails_too(tmp_path, place):
    done = run(tmp_path, SESSION + PLACES[place])
    assert done.returncode == 1 and f"failed: {MESSAGE}" in done.stdout, done.stderr


def test_an_uncaught_error_leaves_other_exit_handlers_alone(tmp_path):
    done = run(tmp_path, SESSION + "warn()")
    assert done.returncode == 1 and done.stdout.endswith("left\n"), done.stderr


def test_a_warning_before_a_strict_session_fails_that(tmp_path):
    done = run(tmp_path, "warn()\n" + SESSION)
    assert done.returncode == 1 and f"failed: {MESSAGE}" in done.stdout, done.stderr


def test_the_file_applies_before_a_session(tmp_path):
    (tmp_path / "gradsum.toml").write_text("strict = true")
    assert run(tmp_path, "warn()").returncode == 1
    assert run(tmp_path, "warn()", GRADSUM_STRICT="0").returncode == 0
