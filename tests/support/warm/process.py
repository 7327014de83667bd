"""What a fork does to be the process that a command would have started."""

import atexit
import contextlib
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import threading

COMMON = (
    "gradsum.cli.entry_point",
    "gradsum.scheduler.coordinator.daemon",
    "gradsum.server.daemon",
    "gradsum.worker.session.session",
)


def import_gradsum(*more):
    """Import the modules that daemons and workers load at their start, and ``more``."""
    for name in (*COMMON, *more):
        with contextlib.suppress(ModuleNotFoundError):  # samples are recorded with old releases
            importlib.import_module(name)


def receive(client):
    """A request, and the standard files of its process; None without files if nobody asks."""
    head, files, _, _ = socket.recv_fds(client, 8, 3)
    if not head:
        return None, files
    length, data = int.from_bytes(head, "big"), b""
    while len(data) < length:
        if not (more := client.recv(length - len(data))):  # it was killed while it asked
            for file in files:
                os.close(file)
            return None, []
        data += more
    return json.loads(data), files


def become(ask, files):
    """Take over the files, folder, environment and signals of a request; the words to run."""
    os.setsid()
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    env, ignored = ask["env"], ask["ignored"]
    os.chdir(ask["folder"])
    for number in (1, 2, 15):
        signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
    if 2 not in ignored:
        signal.signal(2, signal.default_int_handler)
    os.environ.clear()
    os.environ.update(env)
    sys.stdout.reconfigure(line_buffering=True)
    sys.path[:1] = [p for p in env.get("PYTHONPATH", "").split(os.pathsep) if p]
    return ask["words"]


def _register_backend():
    """Run gradsum's entry point with this process's variables, as ``import torch`` would have."""
    if "torch" in sys.modules and os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") == "1":
        with contextlib.suppress(ModuleNotFoundError):  # samples are recorded with old releases
            importlib.import_module("_gradsum_autoload").register()


def _run(words):
    """As the interpreter would."""
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        sys.path.insert(0, "")
        exec(compile(words[1], "<string>", "exec"), {"__name__": "__main__"})
    else:
        sys.argv = words
        sys.path.insert(0, os.path.dirname(os.path.abspath(words[0])))
        runpy.run_path(words[0], run_name="__main__")


def finish(words):
    """Run the words of a command and end as the interpreter does, but leave the modules: taking
    torch apart takes seconds."""
    code = 0
    try:
        _register_backend()
        _run(words)
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
        if not isinstance(end.code, int | None):
            print(end.code, file=sys.stderr)
    except BaseException:
        sys.excepthook(*sys.exc_info())
        code = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code & 255)
