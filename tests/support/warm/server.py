"""Imports what scripts import, once, and forks a process for each of them."""

import contextlib
import ctypes
import gc
import importlib
import os
import re
import select
import signal
import socket
import sys
from pathlib import Path

import process

ROOT = Path(__file__).parents[3]
HEAVY = ("torch", "accelerate", "lightning", "peft", "transformers")
LAUNCHERS = ("-m torch.distributed.run ", "-m gradsum run ")
FIRST = re.compile(r"^\s*(?:import|from) (\w+)", re.MULTILINE)


def preload(words):
    """Import here what the script will import, so that the next one finds it."""
    text = words[1] if words[0] == "-c" else ""
    if words[0].endswith(".py"):
        text = Path(words[0]).read_text("utf-8")
    elif words[0] == "-m" and words[1].startswith("tests."):
        text = (ROOT / f"{words[1].replace('.', '/')}.py").read_text("utf-8")
    for name in HEAVY:
        if name in FIRST.findall(text):
            importlib.import_module(name)
    if re.search(r"^from transformers import .*Trainer|transformers\.Trainer", text, re.MULTILINE):
        importlib.import_module("transformers.trainer")  # the package imports lazily
    if re.search(r"^from trl import .*SFTTrainer|trl\.SFTTrainer", text, re.MULTILINE):
        importlib.import_module("trl.trainer.sft_trainer")


def enter_namespaces(pid, kinds):
    """Move to the emulated machine of a process, if it is on one."""
    for kind in kinds:
        path = f"/proc/{pid}/ns/{kind}"
        if os.readlink(path) != os.readlink(f"/proc/self/ns/{kind}"):
            with open(path, "rb") as file:
                assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0


def become(ask, files, parent):
    """Turn this fork into the process that the script would have had."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    if "WARM_NAMESPACES" in ask["env"]:
        enter_namespaces(ask["pid"], ask["env"]["WARM_NAMESPACES"].split())
    if not " ".join(ask["words"]).startswith(LAUNCHERS):
        ask["env"].pop("WARM_SOCKET", None)  # what it starts itself is its own
    return process.become(ask, files)


def answer(client, number):
    """Send a number to a client, unless that has been killed."""
    with contextlib.suppress(OSError):
        client.sendall(f"{number}\n".encode())


def serve(path):
    """Returns in each fork, with the words that it has to run."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen(64)
    print("listening", flush=True)
    wake, woken = socket.socketpair()
    woken.setblocking(False)
    signal.set_wakeup_fd(woken.fileno())
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    running = {}  # by the connection of who stands for it
    while True:
        ready, _, _ = select.select([listener, wake, *running], [], [])
        if wake in ready:
            wake.recv(4096)
        for client in [each for each in ready if each in running]:  # gone: killed, most likely
            os.kill(running[client], signal.SIGKILL)
            ready.remove(client)
        while running:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            client = next(each for each, number in running.items() if number == pid)
            del running[client]
            answer(client, status)
            client.close()
        if listener in ready:
            client, _ = listener.accept()
            ask, files = process.receive(client)
            if ask is None:
                client.close()
                continue
            words = ask["words"]
            os.chdir(ask["folder"])
            preload(words)
            gc.freeze()  # else each fork's collector copies the whole heap
            parent, pid = os.getpid(), os.fork()
            if pid == 0:
                gc.enable()
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for each in (listener, wake, woken, client, *running):
                    each.close()
                return become(ask, files, parent)
            for file in files:
                os.close(file)
            answer(client, pid)
            running[client] = pid


gc.disable()  # collections take a quarter of the time of these imports

import torch  # noqa: E402

if "FAKE_PYTHON" in os.environ:  # tests/cuda/fake: its entry point is turned off with the others
    importlib.import_module("fake_cuda").load()
torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)  # the first one imports much more
torch.set_num_threads(1)
process.import_gradsum("gradsum.worker.public.api", "gradsum.worker.public.wrappers")
process.finish(serve(sys.argv[1]))
