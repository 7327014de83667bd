"""Runs each way to be slow or to hang in its own process, and prints what the monitor finds."""

import json
import os
import select
import socket
import subprocess
import sys
import tempfile
import threading
import time
from unittest.mock import Mock

from gradsum.worker.network.job_state import JobState
from gradsum.worker.session import activity

SECONDS = 3.0
activity.INTERVAL = 0.2


def repeat(call, pause=0.1):
    while True:
        call()
        time.sleep(pause)


def in_thread(call, *args):
    threading.Thread(target=call, args=args, daemon=True).start()


def block():
    threading.Event().wait()


def write():
    with tempfile.TemporaryFile(buffering=0) as file:
        repeat(lambda: file.write(b"x"))


def upload():
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as connection:
            repeat(lambda: connection.send(b"x"))


def spin_in_collective():
    exec("while True: pass", {"__name__": "torch.distributed.distributed_c10d"})


CASES = {
    "computes": lambda: repeat(lambda: sum(range(10**6)), 0.02),
    "writes": write,
    "uploads": upload,
    "waits for a thread": lambda: (in_thread(write), block()),
    "waits for a child": lambda: subprocess.run(["sh", "-c", "while echo; do sleep 0.1; done"],
                                                stdout=sys.stderr, check=False),
    "sleeps": lambda: time.sleep(30),
    "waits for a sleeping child": lambda: subprocess.run(["sleep", "8"], check=False),
    "polls": lambda: repeat(lambda: os.path.exists("ready")),
    "blocks": block,
    "reads a pipe": lambda: select.select([os.pipe()[0]], [], []),
    "sleeps beyond stall_timeout": lambda: time.sleep(1000),
    "blocks beside a tracker": block,
    "spins in a collective": spin_in_collective,
}  # fmt: skip


def run_case(name):
    if "tracker" in name:
        in_thread(write)
        in_thread(upload)
        time.sleep(0.5)
    job = JobState(Mock())
    activity.ActivityMonitor(job, 60.0).start()

    def report():
        """Wait until the monitor finds a hang, or else for twice as long."""
        deadline = time.monotonic() + 2 * SECONDS
        while time.monotonic() < deadline and job.quiet < SECONDS:
            time.sleep(0.1)
        found = "works" if job.quiet < SECONDS else "polls" if job.still < SECONDS / 2 else "hangs"
        os.write(1, json.dumps([name, found]).encode() + b"\n")
        os.killpg(0, 9)  # the group of this case

    threading.Thread(target=report, name="gradsum-test").start()
    CASES[name]()


if __name__ == "__main__":
    for case in CASES:
        if not os.fork():
            os.setpgid(0, 0)
            run_case(case)
    for _ in CASES:
        os.wait()
