"""Runs at the start of every Python process below a command that has ``warm.variables()``."""

import os
import sys

WARM_MODULES = (
    "gradsum.examples.smallest",
    "gradsum.deploy.bench.worker",
    "torch.distributed.run",
)
SOCKET = "WARM_SOCKET"


def script(words):
    """The words from the script, -m or -c on, if that imports much; else None."""
    if "GRADSUM_OVERRIDE_BACKEND" in os.environ and "WARM_JOBS" not in os.environ:
        return None  # --override-backend acts when torch is imported
    words = list(words)
    while words and words[0] in ("-u", "-P"):
        del words[0]
    if words[1:2] == ["run"] and os.path.basename(words[0]) == "gradsum":
        words[:1] = ["-m", "gradsum"]
    if len(words) > 1 and words[0] == "-m":
        is_of_job = words[1:3] == ["gradsum", "run"] or words[1].startswith("tests.")
        if is_of_job and "WARM_JOBS" in os.environ:
            return words
        daemon = words[1] == "gradsum" and words[2:3] in (["coordinator"], ["server"])
        return words if daemon or words[1].startswith(WARM_MODULES) else None
    if len(words) > 1 and words[0] == "-c":
        return words if "import torch" in words[1] else None
    if not words or not words[0].endswith(".py"):
        return None
    try:
        with open(words[0], encoding="utf-8") as file:
            return words if "import torch" in file.read() else None
    except OSError:
        return None


def hand_over(words):
    """Have the server run it, and end as it ends."""
    import contextlib
    import json
    import signal
    import socket

    server = socket.socket(socket.AF_UNIX)
    server.connect(os.environ[SOCKET])
    ignored = [n for n in (1, 2, 15) if signal.getsignal(n) is signal.SIG_IGN]
    ask = {"words": words, "folder": os.getcwd(), "env": dict(os.environ), "ignored": ignored}
    ask["pid"] = os.getpid()
    data = json.dumps(ask).encode()
    socket.send_fds(server, [len(data).to_bytes(8, "big")], [0, 1, 2])
    server.sendall(data)
    answers = server.makefile()
    pid = int(answers.readline())

    def forward(number, frame):
        # After an exception here, Python would go on and run the script itself.
        with contextlib.suppress(ProcessLookupError):  # it has ended: its status follows
            os.kill(pid, number)

    for number in {1, 2, 10, 12, 15} - set(ignored):
        signal.signal(number, forward)
    # A launcher's daemon holds SIGTERM until this signal: see gradsum.system.held_signal.
    signal.signal(signal.SIGRTMAX, lambda *_: signal.pthread_sigmask(signal.SIG_UNBLOCK, [15]))
    os.set_inheritable(0, False)
    status = int(answers.readline() or signal.SIGKILL)
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        signal.signal(-code, signal.SIG_DFL) if code != -signal.SIGKILL else None
        os.kill(os.getpid(), -code)
    os._exit(code)


if SOCKET in os.environ:
    found = script(sys.orig_argv[1:])
    if found:
        hand_over(found)
