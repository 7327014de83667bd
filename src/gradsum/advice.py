"""Puts the advice in errors and log lines into the terms of ``gradsum run`` or ``--failover``.

Messages name the options of ``gradsum launch`` and of the daemons, and many come from the
coordinator, which does not know how a worker was started. So they are adapted where they are shown.
"""

from __future__ import annotations

import os
import re
from typing import Final

SETTINGS: Final = """checksum connect_timeout drain_timeout max_job_bytes max_tensors
    request_timeout stall_timeout start_timeout transport""".split()
"""The settings that advice names, and for which ``gradsum run`` has no option."""

PHRASES: Final = {
    "add --override-backend, call": "create its default group with NCCL or Gloo, call",
    "--override-backend": "gradsum run",
    ", or start the job with gradsum run": "",
    "every torchrun its own --node-rank, and every job its own coordinator": (
        "every gradsum run its own --node-rank"
    ),
    ", or the coordinator with --workers": ", or omit world_size=, which is now",
    "start the coordinator with a larger --workers": "only the ranks of gradsum run can join it",
    "run both jobs on a coordinator with --jobs": "let each gradsum run start its own coordinator",
    "start the coordinator and the job again": "start the job again",
    "to resume a running job, restart the coordinator with its --journal": "start the job again",
    "start the missing processes": "see the output of the missing ranks",
    "; if relays are started by hand, start another one within connect_timeout: "
    "gradsum server --relay": "",
    " (gradsum server --relay)": "",
    "start them with gradsum launch --standalone --table-servers N": "set GRADSUM_TABLE_SERVERS=N",
    ", or with gradsum table-server": "",
    "start the workers of each node with gradsum launch": "keep the ranks that gradsum run assigns",
    "a worker for each GPU with gradsum launch": "a worker for each GPU with --nproc-per-node",
    "the launcher's --grace": "torchrun's --shutdown-timeout",
}
"""What is said instead of each phrase, in this order."""

_BY_HAND: Final = re.compile(
    r"start the coordinator and the job again|start the job again from its last checkpoint"
    r"|(restart the job; to keep a job running|to resume a running job), restart .* its --journal"
    r"|start it with gradsum coordinator --bind HOST:PORT"
)
"""Advice to do what launchers with ``--failover`` do by themselves."""

_NAMES: Final = "|".join(SETTINGS)
_ASSIGNMENT: Final = re.compile(rf"\bset ({_NAMES})=")
_CHANGE: Final = re.compile(rf"\b(?:raise|lower) (?:the setting )?({_NAMES})\b(?! \(GRADSUM_)")


def adapt_advice(text: str) -> str:
    """Return ``text`` in the terms of the command that has started this process."""
    if "_GRADSUM_FAILOVER" in os.environ:  # node_files.FAILOVER_VARIABLE, of a higher layer
        return _BY_HAND.sub("wait for --failover to start the job again", text)
    if os.environ.get("GRADSUM_DROP_IN") != "1":  # an error may precede the settings
        return text
    for phrase, replacement in PHRASES.items():
        text = text.replace(phrase, replacement)
    text = _ASSIGNMENT.sub(lambda found: f"set GRADSUM_{found[1].upper()}=", text)
    return _CHANGE.sub(lambda found: f"{found[0]} (GRADSUM_{found[1].upper()})", text)
