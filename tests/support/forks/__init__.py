"""Starts the Python processes of tests by forking, since importing torch takes seconds.

A *fork server* (server.py) imports a set of modules once (preloads.py), and forks for each command.
The fork takes over the state that a new process would have inherited (child.py). If it could not,
the server refuses (refusals.py), and the command runs in a new process.

``Process`` adopts the fork of its command, which is then an ordinary child. A Python process that
another program starts, such as a launcher or a shell, becomes the *stand-in* of its fork: it passes
on signals, and exits as the fork does (site/).

A fork has its own random seeds, and the environment, directories, limits, namespaces, signals and
exit of a new process. A test needs new processes if it depends on one of these differences:

- Imports have already happened. A script cannot change their order, or set a variable before them.
- A launcher's child is a stand-in. The fork has another PID, and neither it nor its children
  descend from the launcher. SIGSTOP reaches it about 50 ms later, and a signal to all processes of
  a namespace reaches it twice.
- There are two hash seeds, between which the ranks are divided. NumPy's BLAS has one thread.
- Preloaded libraries are not taken apart at the exit, except with the variables ``FULL_EXIT``. The
  script's own objects are finalized.

With the variables ``WITHOUT_STAND_INS``, a forked launcher has new children. ``WITHOUT_TORCH``,
``WITH_TRAINER`` and ``WITH_DEVICE`` choose other imports. A direct call of ``subprocess`` always
starts a new process. pytest's ``--costs 10`` lists the ten slowest files with their forks, and the
reasons for refusals.
"""

import atexit
import ctypes
import functools
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from tests.support import ROOT, clean_environment
from tests.support.forks import preloads, quick_exit
from tests.support.forks.site import fork_client

SWITCH = fork_client.SWITCH
PRELOAD = "TEST_PRELOAD"

# Variables for a process or a job. The marker `fresh` sets the first one for a whole test.
FRESH = {SWITCH: "0"}
WITHOUT_STAND_INS = {SWITCH: "direct"}  # for launchers that look at the PIDs of their children
FULL_EXIT = {quick_exit.FULL_EXIT: "1"}
WITHOUT_TORCH = {PRELOAD: "plain"}
WITH_TRAINER = {PRELOAD: "trainer", "HF_HUB_OFFLINE": "1"}
WITH_DEVICE = {PRELOAD: "device"}

START_LIMIT = 480.0
"""Seconds for a server's imports on a busy machine, without bytecode."""

_PR_SET_CHILD_SUBREAPER = 36
_lock = threading.Lock()
servers = {}


class Server:
    """The handle on a fork server, which exits when its input is closed."""

    def __init__(self, names, variables):
        folder = tempfile.mkdtemp(prefix="forks-", dir=read_environment().get("TMPDIR", "/tmp"))
        self.path = f"{folder}/socket"
        self._log = Path(folder, "log")
        self._log.touch()
        self._logged_bytes = 0
        self._is_ready = False
        self.process = subprocess.Popen(
            [sys.executable, "-u", "-m", f"{__name__}.server", folder, *names],
            cwd=ROOT,
            env=read_environment() | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        atexit.register(self._close, os.getpid())

    def wait_until_ready(self):
        if not self._is_ready and select.select([self.process.stdout], [], [], START_LIMIT)[0]:
            self._is_ready = self.process.stdout.readline() == b"ready\n"
        assert self._is_ready, f"{self.process.args} has not started; {SWITCH}=0 turns forks off"

    def read_log(self):
        """Return a line for each command since the last call: "forked", or why it was not."""
        new = self._log.read_bytes()[self._logged_bytes :]
        self._logged_bytes += len(new)
        return new.decode().splitlines()

    def _close(self, owner):
        if os.getpid() == owner:
            self.process.kill()
            self.process.communicate(timeout=START_LIMIT)
            shutil.rmtree(self._log.parent, ignore_errors=True)


@functools.cache
def read_environment():
    """Return the servers' environment. Call this before any test changes a variable."""
    env = clean_environment()
    paths = [path for path in fork_client.split_path(env) if path not in preloads.SITES]
    return env | {"PYTHONPATH": os.pathsep.join(paths)}


def _get_server(names, env, number=0):
    variables = preloads.select_variables(names, env)
    key = names, tuple(variables.items()), number
    if key not in servers:
        servers[key] = Server(names, variables)
    return servers[key]


def extend_environment(env):
    """Return an environment in which Python processes are forked, and start its servers."""
    if "0" in (env.get(SWITCH), os.environ.get(SWITCH)):
        return {**env, **FRESH}
    names = preloads.choose_sets(env.get(PRELOAD, "").split(), env)
    with _lock:
        chosen = [_get_server((), env)] * 4  # in the order of fork_client.choose_server
        if names:
            chosen[1] = _get_server(preloads.choose_launcher_sets(env), env)
            chosen[2] = _get_server(names, env, 0)
            chosen[3] = _get_server(names, env, 1)
        for server in chosen:
            server.wait_until_ready()
    paths = dict.fromkeys([preloads.OWN_SITE, *fork_client.split_path(env)])
    return {
        **env,
        "PYTHONPATH": os.pathsep.join(paths),
        fork_client.SERVERS: os.pathsep.join(server.path for server in chosen),
    }


def fork_child(words, folder, env, files):
    """Run a command in a fork that is a child of this process. Return its PID, or None if refused.

    Args:
        env: The result of ``extend_environment``.
        files: The descriptors of its standard input, output and error.
    """
    words = list(map(os.fspath, words))
    if words[0] != sys.executable:
        return None
    env = {name: os.fspath(value) for name, value in env.items()}
    request = fork_client.describe_process(words, os.path.abspath(folder), env)
    request["ignored"].discard(signal.SIGINT)  # a shell ignores it for commands in the background
    request["is_adopted"] = True
    prctl = ctypes.CDLL(None).prctl
    with _lock:
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            connection, pid = fork_client.request_fork(request, files)
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
    connection.close()
    return pid
