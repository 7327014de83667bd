"""A loop whose leader fails after its last step, or before it, as the argument says."""

import os
import signal
import sys
from pathlib import Path

import psutil

import gradsum
from tests.support.polling import until

HOW = sys.argv[1]
if "GRADSUM_RESTART_COUNT" in os.environ:  # so that it cannot join again
    until(Path("ended").exists, 120, "the other worker ends")
if "single" in sys.argv:
    gradsum.init()
else:
    gradsum.torch.init_node_group()
is_first = gradsum.rank() == 0
state = gradsum.State()
state.autosave("checkpoint")
for step in state.steps(20):
    if HOW == "last" and is_first and step == 19:
        os._exit(7)
    gradsum.barrier()
    if HOW == "early" and is_first and step == 1:
        raise OSError("on purpose")
if HOW == "takeover" and not is_first:
    Path("ended-loop").touch()
    until(lambda: gradsum.size() == 1, 120, "the leader is lost")
leads = HOW not in ("early", "last") and gradsum.is_leader()
if is_first:
    Path("pid").write_text(str(os.getpid()))
    until(Path("ended-loop").exists, 120, "the other worker ends its loop")
    if HOW == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if HOW.isdigit():
        sys.exit(int(HOW))
    raise OSError("on purpose")
Path("ended-loop").touch()
if HOW in ("kill", "skipped"):
    until(gradsum.is_leader, 120, "the leader is lost")
if HOW in ("kill", "skipped") or "outlasts" in sys.argv:
    until(lambda: Path("pid").exists() and Path("pid").read_text(), 120, "the leader is known")
    until(lambda: not psutil.pid_exists(int(Path("pid").read_text())), 120, "it has exited")
assert leads == (HOW == "takeover")
Path("ended").touch()
