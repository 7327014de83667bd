"""Turns a fork into the process that its command would have started."""

import builtins
import ctypes
import functools
import importlib.metadata
import io
import os
import re
import resource
import runpy
import signal
import site
import struct
import sys
import tempfile
import threading
import types
from importlib.machinery import BuiltinImporter, SourceFileLoader
from pathlib import Path

import psutil

from tests.support.forks.preloads import OWN_SITE
from tests.support.forks.site.fork_client import CATCHABLE, split_path

_PR_SET_PDEATHSIG = 1
_PR_SET_MM = 35
_PR_SET_MM_MAP = 14
_PR_SET_MM_MAP_SIZE = 15
_LIMITS = {getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")}
_LIMITS.add(10)  # RLIMIT_LOCKS, by which gradsum run recognizes the processes of its script
_ADDED_PATHS = set(map(os.path.abspath, split_path(os.environ)))
_STANDARD_PATH = [path for path in sys.path[1:] if path not in _ADDED_PATHS]

_libc = ctypes.CDLL(None, use_errno=True)
_libc.sbrk.restype = ctypes.c_uint64


def read_stat(pid):
    """Return the fields of /proc/PID/stat from the third on, at their numbers in proc(5)."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
        return [None] * 3 + file.read(4096).rpartition(b")")[2].split()


def read_status(pid, field):
    """Return a numeric field of /proc/PID/status, as text."""
    return re.search(rf"^{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text(), re.M)[1]


def can_change_proc():
    """Return whether a process may replace the command and the environment that /proc shows."""
    return _libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP_SIZE, ctypes.byref(ctypes.c_uint()), 0, 0) == 0


def list_other_namespaces(pid, kinds):
    """Return the files of those namespaces of a process in which this one is not."""
    paths = {f"/proc/{pid}/ns/{kind}": f"/proc/self/ns/{kind}" for kind in kinds}
    return [path for path, own in paths.items() if os.readlink(path) != os.readlink(own)]


def list_python_path(request):
    """Return what the command's PYTHONPATH adds to ``sys.path``."""
    paths = [Path(request["folder"], path) for path in split_path(request["env"])]
    return [path for path in dict.fromkeys(map(os.path.abspath, paths)) if path != OWN_SITE]


def list_script_path(request):
    """Return what the interpreter puts first on ``sys.path``."""
    first = request["command"][0]
    if "-P" in request["options"]:
        return []
    if first == "-c":
        return [""]
    if first == "-m":
        return [os.path.realpath(request["folder"])]
    return [str(Path(request["folder"], first).resolve().parent)]


def load_torch_entry_points():
    """Return the functions that ``import torch`` would have called, if torch is imported."""
    if "torch" not in sys.modules:
        return []
    return [each.load() for each in importlib.metadata.entry_points(group="torch.backends")]


def become_process(request):
    """Take over the state of a request, up to the point at which its command starts."""
    try:
        _inherit_from(request["pid"])
    except FileNotFoundError, ProcessLookupError:  # the stand-in was killed
        os._exit(1)
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["env"])
    _open_streams(request)
    if request["is_adopted"]:
        _show_in_proc(request)
    else:
        _hide_behind_stand_in(request)
    _reset_libraries()
    for number in CATCHABLE:
        signal.signal(number, signal.SIG_IGN if number in request["ignored"] else _default(number))
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    _start_interpreter(request)


def _default(number):
    return signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL


def _check(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _inherit_from(pid):
    for limit in _LIMITS:
        resource.setrlimit(limit, resource.prlimit(pid, limit))
    os.sched_setaffinity(0, os.sched_getaffinity(pid))
    os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, pid))
    os.umask(int(read_status(pid, "Umask"), 8))
    for path in list_other_namespaces(pid, ["user", "net", "uts", "ipc", "mnt"]):
        with open(path, "rb") as file:
            _check(_libc.setns(file.fileno(), 0))


def _open_streams(request):
    is_unbuffered = "-u" in request["options"] or bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(["stdin", "stdout", "stderr"]):
        os.dup2(request["files"][number], number)
        os.close(request["files"][number])
        mode = "w" if number else "r"
        binary = open(number, f"{mode}b", 0 if number and is_unbuffered else -1, closefd=False)
        getattr(binary, "raw", binary).name = f"<{name}>"
        old = getattr(sys, name)
        by_line = name == "stderr" and not is_unbuffered
        stream = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, is_unbuffered)
        stream.mode = mode
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    if not is_unbuffered:  # the server's -u has also acted on the C library
        buffer = _keep(ctypes.create_string_buffer(io.DEFAULT_BUFFER_SIZE))
        _libc.setbuffer(ctypes.c_void_p.in_dll(_libc, "stdout"), buffer, len(buffer))


def _keep(buffer):
    """Return a buffer that is never freed, since C code reads it after the interpreter's end."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(buffer))
    return buffer


def _show_in_proc(request):
    """Let /proc show the command and its environment, by which tests and launchers find it."""
    words = os.fsencode("".join(f"{word}\0" for word in request["words"]))
    env = os.fsencode("".join(f"{name}={value}\0" for name, value in request["env"].items()))
    text = _keep(ctypes.create_string_buffer(words + env))
    start = ctypes.addressof(text)
    middle = start + len(words)
    stat = read_stat("self")
    layout = [int(stat[number]) for number in (26, 27, 45, 46, 47)]  # code, data and heap
    layout += [_libc.sbrk(ctypes.c_long(0)), int(stat[28])]
    layout += [start, middle, middle, middle + len(env)]
    mapping = struct.pack("11QPIi", *layout, 0, 0, -1)  # struct prctl_mm_map
    _check(_libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, mapping, len(mapping), 0))


def _hide_behind_stand_in(request):
    """Report the stand-in's parent, and let searches of /proc find this process only once."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != request["server"]:
        os._exit(1)
    own_pid = os.getpid()
    usual = os.getppid

    def getppid():
        if os.getpid() != own_pid:
            return usual()
        return int(read_stat(request["pid"])[4])

    os.getppid = getppid
    os.register_at_fork(after_in_child=functools.partial(_show_in_proc, request))


def _reset_libraries():
    """Repeat what imports have derived from chance, from the environment or from the process."""
    tempfile.tempdir = None
    threading.main_thread()._set_native_id()
    if process := sys.modules.get("multiprocessing.process"):
        process.ORIGINAL_DIR = os.getcwd()
        process.current_process().authkey = os.urandom(32)
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
        threads = os.environ.get("OMP_NUM_THREADS", "")
        if threads != "1":
            cores = min(psutil.cpu_count(logical=False), len(os.sched_getaffinity(0)))
            torch.set_num_threads(min(int(threads), cores) if threads.isdecimal() else cores)


def _start_interpreter(request):
    first, *rest = request["command"]
    sys.orig_argv = request["words"]
    sys.argv = [first, *rest[1:]] if first in ("-m", "-c") else [first, *rest]
    sys.path[:] = [*list_python_path(request), *_STANDARD_PATH]
    main = types.ModuleType("__main__")
    vars(main).update(__annotations__={}, __builtins__=builtins, __loader__=BuiltinImporter)
    # The server's objects are never collected. If one of them refers to the script's globals, this
    # keeps the module alive too, so that the interpreter clears those at its exit.
    main.__forked_module__ = main
    for name in {"__main__", "__mp_main__"} & sys.modules.keys():
        sys.modules[name] = main
    sys.modules.pop("sitecustomize", None)
    site.execsitecustomize()
    sys.path[:0] = list_script_path(request)


def run_command(request):
    """Run the module, the statements or the script in ``__main__``."""
    first, *rest = request["command"]
    names = vars(sys.modules["__main__"])
    if first == "-m":
        runpy._run_module_as_main(rest[0])  # the function that the interpreter calls
    elif first == "-c":
        exec(compile(rest[0], "<string>", "exec"), names)
    else:
        path = os.path.join(os.getcwd(), first)
        names.update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
        exec(compile(Path(path).read_bytes(), path, "exec"), names)
