"""A driver for a job whose members can fall silent."""

import pytest

from gradsum.proto.control import (
    Heartbeat,
    MemberReport,
    Refusal,
    Waiting,
    Welcome,
)
from gradsum.proto.member_protocol import WORKER_SILENCE

from .driver import CoreDriver, hello
from .service_driver import ServiceDriver

WORKERS, SERVER = (b"a0", b"a1"), (b"s0",)
ALL = (*WORKERS, *SERVER)
services = pytest.mark.parametrize("jobs", [0, 1])


class Service(ServiceDriver):
    """Job a runs on the operator's server, with or without ``--jobs``."""

    def __init__(self, jobs, is_patient=False, serves_once=False, **config):
        if jobs:
            super().__init__(jobs, **config)
        else:
            CoreDriver.__init__(self, **config)
        self.report = MemberReport(extends_lease=is_patient)
        self.omits_report = False
        self.served = self.now  # when the server last heard a worker
        self.server(0, host="cpu", auto_relay=serves_once)
        self.run("a")
        self.wait(3, beat=ALL)
        self.clear()

    def beat(self, peer, step=0, epoch=1):
        info, report = {}, MemberReport()
        if peer.startswith(b"a"):
            self.served, report = self.now, self.report
        elif not self.omits_report:
            info = {WORKER_SILENCE: self.now - self.served}
        self.send(peer, Heartbeat(self.tokens[peer], 0, 1, 0, b"", 0.0, info, report))

    def reconnect(self, peer):
        self.tokens[peer + b"'"] = self.tokens[peer]
        return peer + b"'"

    def ask(self, seconds, beat=SERVER, each_second=lambda: None, name="b", **changes):
        """Repeat a new worker's Hello. Return its Welcome, its Refusal, or its last Waiting."""
        greeting = hello("worker", 0, job=name, world=2, host="new")._replace(**changes)
        for _ in range(seconds):
            self.send(b"new", greeting)
            if answers := self.got(b"new", Welcome) + self.got(b"new", Refusal):
                return answers[0]
            self.wait(1, beat=beat)
            each_second()
        return self.last(b"new", Waiting)

    @property
    def lost(self):
        return [text for text in self.logs() if " ended: " in text]
