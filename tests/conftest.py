"""Fixtures for every test. Nothing heavy is imported here: most tests need no torch and no zmq."""

from __future__ import annotations

import itertools
import logging
import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import hypothesis
import pytest

from tests.support import ROOT, clean_environment, forks
from tests.support.frozen_heap import freezing_imports, frozen_heap
from tests.support.held_port import held_port
from tests.support.open_files import list_open_files
from tests.support.polling import until
from tests.support.rng_state import SEEDING

pytest.register_assert_rewrite(  # helpers whose failed assertions should show their values
    "tests.e2e.jobs", "tests.e2e.junk", "tests.e2e.relays", "tests.e2e.table_jobs"
)
hypothesis.settings.register_profile(
    "shared machine",
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    derandomize=True,
)
hypothesis.settings.load_profile("shared machine")

pytest_plugins = ["tests.support.costs", "tests.support.stages"]
collect_ignore = ["cuda"]  # unless it is named: it needs the environment of make test-cuda

# Idle OpenMP threads of torch would spin, on cores that other tests need.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")  # so would numpy's, after every import
os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")

_STATE = pytest.StashKey[str]()
_TEST_NUMBERS = itertools.count()


def pytest_configure(config):
    # Coordinators keep their default journals here, and not in the developer's home directory.
    config.stash[_STATE] = state = tempfile.mkdtemp(prefix="gradsum-state-")
    config.add_cleanup(lambda: shutil.rmtree(state, ignore_errors=True))
    os.environ["XDG_STATE_HOME"] = state
    os.environ.pop("STATE_DIRECTORY", None)
    # Under nohup or in the background, the tests' processes would inherit that these are ignored.
    # A handler is not inherited.
    for number in signal.SIGHUP, signal.SIGINT:
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    # Linux may share the cores equally among sessions. Each process of a job has its own, so the
    # proxies and ranks within pytest's workers would starve if all of them shared one.
    if hasattr(config, "workerinput"):
        os.setsid()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    with frozen_heap():
        return (yield)


def pytest_collection_finish():
    forks.read_environment()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with freezing_imports(), pytest.MonkeyPatch.context() as patch:
        state = Path(item.config.stash[_STATE], str(next(_TEST_NUMBERS)))
        patch.setenv("XDG_STATE_HOME", str(state))  # no test resumes the job of another
        if item.get_closest_marker("fresh"):  # also for the fixtures that this test sets up
            patch.setenv(forks.SWITCH, "0")
        return (yield)


@pytest.fixture(scope="session")
def repository() -> Path:
    """The root of the source tree."""
    return ROOT


@pytest.fixture(autouse=True)
def _no_inherited_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """A developer's own GRADSUM_* and launcher variables must not change what a test sees."""
    clean = clean_environment()
    for name in os.environ.keys() - clean.keys():
        monkeypatch.delenv(name)
    if threads := clean.get("GRADSUM_PAYLOAD_THREADS"):
        monkeypatch.setenv("GRADSUM_PAYLOAD_THREADS", threads)


@pytest.fixture(autouse=True)
def _no_output_in_the_tree() -> Iterator[None]:
    """Fail a test that writes to a relative path without changing to a temporary directory."""
    before = os.listdir(ROOT)
    yield
    new = set(os.listdir(ROOT)).difference(before, ("build", "dist", "__pycache__"))
    left = sorted(name for name in new if not name.startswith("."))
    assert not left, f"this test, or one that ran beside it, wrote {left} into {ROOT}"


def _restore_logger() -> Iterator[None]:
    """A test or fixture that sets up gradsum's log must not hide later records from caplog."""
    logger = logging.getLogger("gradsum")
    handlers = list(logger.handlers)
    level = logger.level
    propagates = logger.propagate
    yield
    logger.handlers[:] = handlers
    logger.setLevel(level)
    logger.propagate = propagates


@pytest.fixture(autouse=True, scope="module")
def _same_logger_after_a_module() -> Iterator[None]:
    yield from _restore_logger()


@pytest.fixture(autouse=True)
def _same_logger_after_a_test() -> Iterator[None]:
    yield from _restore_logger()


@pytest.fixture(autouse=True)
def _same_random_numbers() -> None:
    """What torch draws must not depend on the run, or on the earlier tests of this process."""
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.manual_seed(7919)


@pytest.fixture(autouse=True)
def _trials_apart_from_seeding(monkeypatch: pytest.MonkeyPatch) -> None:
    """A trial of ``moe.shard`` restores the generator, from which another rank may be drawing."""
    package = "gradsum.worker.model_parallel.moe"
    if (trials := sys.modules.get(f"{package}.trials")) is None:
        return

    @contextmanager
    def isolate_trial():
        with SEEDING, trials.isolate_trial() as generator:
            yield generator

    for name in "huggingface", "layer_trial":
        if (module := sys.modules.get(f"{package}.{name}")) is not None:
            monkeypatch.setattr(module, "isolate_trial", isolate_trial)


@pytest.fixture(autouse=True)
def _no_earlier_split_models() -> None:
    """Copied slices are matched by name and shape, so uncollected models would match as well."""
    if (split_state := sys.modules.get("gradsum.worker.steps.split_state")) is not None:
        split_state.split_modules.clear()


@pytest.fixture
def unused_address() -> Iterator[str]:
    """A loopback address that this test owns, and on which nothing listens."""
    with held_port() as port:
        yield f"127.0.0.1:{port}"


@pytest.fixture
def no_leaks() -> Iterator[None]:
    """Opt in: the test must end with the threads and descriptors that it began with."""
    from gradsum.system.garbage import collect_garbage

    collect_garbage()
    threads, files = set(threading.enumerate()), list_open_files()

    def left() -> list[str]:
        collect_garbage()
        names = [t.name for t in threading.enumerate() if t not in threads]
        return names + [where for fd, where in list_open_files().items() if files.get(fd) != where]

    yield
    until(lambda: not left(), 5.0, lambda: f"these threads and descriptors are gone: {left()}")
