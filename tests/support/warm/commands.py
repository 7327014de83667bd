"""Starts daemons and scripts without torch by forking a process that has imported gradsum.

A fork is a child of the calling process, with its own pid and exit code, as from ``Popen``: it is
orphaned while the caller adopts orphans. Run as a script, this file is the process that forks.
"""

import atexit
import ctypes
import functools
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

DAEMONS = ("coordinator", "server")
SCRIPTS = ("/plain_worker.py", "/relayed_worker.py", "/chains.py")
AT_IMPORT = ("PYTHONPATH", "SIM_DEVICE")  # variables on which a preload depends
_LOCK = threading.Lock()
_ADOPT = 36  # PR_SET_CHILD_SUBREAPER


def can_fork(words: Sequence[str]) -> bool:
    """Whether these words start a daemon, a process that is made to fail, or one of SCRIPTS."""
    if words[0] != sys.executable:
        return False
    if words[1] != "-m":
        return words[1].endswith(SCRIPTS)
    return words[2] == "tests.chaos.failing" or (words[2] == "gradsum" and words[3] in DAEMONS)


@functools.cache
def _connection(preload: tuple[str, ...], **variables: str) -> socket.socket:
    ours, theirs = socket.socketpair()
    clean = {k: v for k, v in os.environ.items() if not k.startswith("GRADSUM_")}
    parent = subprocess.Popen(
        [sys.executable, __file__, str(theirs.fileno()), *preload],
        pass_fds=[theirs.fileno()],
        env=clean | variables | {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"},
        start_new_session=True,
    )
    theirs.close()
    atexit.register(parent.wait)
    atexit.register(ours.close)  # goes first: the parent ends when nobody is left to ask
    return ours


def fork(
    words: Sequence[str], out: Any, err: Any, folder: Path, env: Mapping[str, str], preload
) -> int:
    """Run a Python command in a fork that has imported ``preload``, and return its pid."""
    ignored = [n for n in (1, 2, 15) if signal.getsignal(n) is signal.SIG_IGN]
    ask = {"words": words[1:], "folder": str(folder), "env": dict(env), "ignored": ignored}
    data = json.dumps(ask).encode()
    variables = {name: env[name] for name in AT_IMPORT if preload and name in env}
    with _LOCK:
        connection, prctl = _connection(preload, **variables), ctypes.CDLL(None).prctl
        prctl(_ADOPT, 1, 0, 0, 0)
        try:
            with open(os.devnull, "rb") as nothing:
                files = [nothing.fileno(), out.fileno(), err.fileno()]
                socket.send_fds(connection, [len(data).to_bytes(8, "big")], files)
            connection.sendall(data)
            pid = int.from_bytes(connection.recv(8), "big")
        finally:
            prctl(_ADOPT, 0, 0, 0, 0)
    assert pid, "the process that starts daemons has ended"
    return pid


def _serve(connection: socket.socket) -> list[str]:
    """Returns in each fork, with the words that it has to run."""
    import process

    while True:
        ask, files = process.receive(connection)
        if ask is None:
            sys.exit()
        told, tell = os.pipe()
        if between := os.fork():
            os.waitpid(between, 0)  # from then on this process's parent is the fork's
            connection.sendall(os.read(told, 8))
            for file in (told, tell, *files):
                os.close(file)
            continue
        between = os.getpid()
        if pid := os.fork():
            os.write(tell, pid.to_bytes(8, "big"))
            os._exit(0)
        while os.getppid() == between:
            os.sched_yield()
        os.close(told)
        os.close(tell)
        connection.close()
        words: list[str] = process.become(ask, files)
        return words


if __name__ == "__main__":
    import process

    gc.disable()
    process.import_gradsum(*sys.argv[2:])
    gc.freeze()
    gc.enable()
    process.finish(_serve(socket.socket(fileno=int(sys.argv[1]))))
