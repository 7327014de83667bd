"""What the lists, the status, top and the summary say of a job's origin, and of its hang."""

import json
import time
from contextlib import closing

import pytest

from gradsum.config import load
from gradsum.deploy.inspect import jobs
from gradsum.deploy.inspect.status import describe
from gradsum.deploy.inspect.top.as_json import format_json
from gradsum.deploy.inspect.top.render import Viewport, render
from gradsum.deploy.run.summary import describe_run
from gradsum.deploy.terminal_text import draw, join_printable
from gradsum.proto.control import (
    CONTROL,
    Heartbeat,
    Leave,
    LongestWait,
    MemberReport,
    StatusReply,
    StopJob,
)
from gradsum.proto.hang_reports import PLACE
from gradsum.proto.job_description import JobDescription
from gradsum.proto.limits import MAX_CONTROL
from gradsum.scheduler.coordinator.members.events import JobOver, Log
from gradsum.scheduler.coordinator.members.stop_notes import AT_ONCE
from gradsum.scheduler.coordinator.monitoring import CoordinatorMonitoring, JobView
from gradsum.scheduler.coordinator.status.job_status import read_status
from gradsum.scheduler.coordinator.status.network_traffic import BYTE_COUNTERS, SHARD_COUNTERS
from gradsum.scheduler.coordinator.status.progress import RUNNING_FOR
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from gradsum.system.progress_file import ProgressFile, Totals
from tests.scheduler.driver import CoreDriver, hello
from tests.scheduler.metrics import scrape

EPOCH = 1_800_000_000.0
WHERE = "for rank 2 on host, which is in load_batch (ddp.py:4)"


class Job(CoreDriver):
    """A coordinator's core and its monitoring, connected as in the daemon, on virtual time."""

    def __init__(self, monkeypatch, workers=3):
        super().__init__(workers, stall_warning=60.0)  # as under gradsum run
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        monkeypatch.setattr(time, "time", lambda: EPOCH + self.now)
        self.steps = 0
        self.restart_monitoring()
        self.start()

    def restart_monitoring(self):
        self.monitoring = CoordinatorMonitoring(None, JobView(self.core), TableDirectory(9.0))

    def send(self, peer, *messages):
        if messages[0] == hello("worker", 0):
            messages = [hello("worker", 0, data=JobDescription("ddp.py", "ann\x1b[2J").encode())]
        super().send(peer, *messages)

    def step(self, event):
        actions = super().step(event)
        for action in actions:
            if isinstance(action, Log):
                self.monitoring.note(action.level, action.text, action.job)
            elif isinstance(action, JobOver):
                self.monitoring.finish(action.outcome)
        return actions

    def pass_second(self, reports=(), places=(), peers=None, **info):
        """Let the workers report, and the monitoring sample. Both mappings are by peer."""
        self.wait(1.0, beat=(b"s0",))
        info |= {"passed": (self.steps, float(self.steps)), "waited": 0.0}
        for peer in self.worker_peers if peers is None else peers:
            own = info | ({PLACE: places[peer]} if peer in places else {})
            report = reports[peer] if peer in reports else MemberReport()
            self.send(peer, Heartbeat(self.tokens[peer], self.steps, 1, 0, b"", 0.0, own, report))
        self.monitoring._sample()

    def train(self, steps, **info):
        for _ in range(steps):
            self.steps += 1
            self.pass_second(**info)

    def hang(self, seconds, is_moving=False):
        for second in range(1, seconds + 1):
            wait = LongestWait(float(second), "bias", (2,))
            report = MemberReport(waits=wait, stalled=0.1 if is_moving else float(second))
            place = (("load_batch", "ddp.py", 4),)
            self.pass_second({b"w0": report, b"w1": report}, {b"w2": place})

    def reply(self):
        encoded = CONTROL.encode(StatusReply(1, self.monitoring._status()))
        return CONTROL.decode(encoded).status


@pytest.fixture
def job(monkeypatch):
    return Job(monkeypatch)


@pytest.fixture
def show(monkeypatch, capsys, tmp_path):
    """A function that returns the text of each view of a reply."""
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 100, 0))

    def show(reply):
        monkeypatch.setattr(jobs, "ask", lambda *_: reply)
        jobs.show(load({"coordinator": "h:1"}, {}), 1.0, as_json=False)
        lines = render(read_status(reply), Viewport(300))
        return {
            "jobs": capsys.readouterr().out,
            "status": join_printable(describe(reply)),
            "top": "\n".join(draw(line, 300, color=False) for line in lines),
            "summary": "\n".join(describe_run(tmp_path, reply)),
        }

    return show


def test_every_view_names_the_place_and_no_other_limit(job, show):
    job.train(8)
    assert job.reply()["bottleneck"]["kind"] == "computation"
    job.hang(6)
    reply = job.reply()
    assert (reply["state"], reply["bottleneck"]) == ("running", None)
    assert reply["rates"]["waiting"] is None, "a wait is counted only when it ends"
    for view, text in show(reply).items():
        assert f"ranks 0 and 1 have waited 6 s {WHERE}" in text, view
        assert "computation" not in text, view
    assert WHERE in reply["service"]["running"][0]["about"], "the only remark that 0.9.0 prints"
    assert format_json(read_status(reply))["waits"][0]["places"][0]["function"] == "load_batch"


def test_an_overview_names_the_job_that_hangs(job, show):
    job.hang(6)
    service = job.reply()["service"] | {"multi_job": True}
    (row,) = service["running"]
    rows = [row, row | {"job": "other", "hang": "", "about": ""}]
    shown = show({"job": None, "jobs": rows, "service": service | {"running": rows}})
    for view in ("jobs", "status", "top"):
        assert WHERE in shown[view] and "ddp.py  ann?[2J" in shown[view], view


@pytest.mark.parametrize("order", [(b"w0", b"w1", b"w2"), (b"w2", b"w0", b"w1")])
def test_a_job_that_is_ended_keeps_its_hang(job, show, order):
    job.train(8)
    job.hang(6)
    job.pass_second()  # a signal has interrupted the waits
    job.close(order[0])
    job.pass_second(peers=order[1:])
    for view, text in show(job.reply()).items():
        assert "load_batch (ddp.py:4)" in text and "computation" not in text, view
    for peer in order[1:]:
        job.close(peer)
    job.wait(60.0, beat=(b"s0",))
    reply = job.reply()
    (ended,) = reply["service"]["finished"]
    assert WHERE in ended["hang"] and ended["bottleneck"] is None
    shown = show(reply)
    assert shown["jobs"].index(WHERE) < shown["jobs"].index("its connection closed")
    for view in ("jobs", "top", "summary"):
        assert shown[view].count("load_batch (ddp.py:4)") == 1, view
        assert "computation" not in shown[view], view


def test_a_hang_that_is_over_is_forgotten(job):
    job.train(8)
    job.hang(6)
    job.train(1)
    assert job.reply()["hang"] == ""
    for peer in job.worker_peers:
        job.close(peer)
    job.wait(60.0, beat=(b"s0",))
    assert job.reply()["service"]["finished"][0]["hang"] == ""


def test_a_slow_transfer_or_a_usual_wait_is_no_hang(job):
    job.hang(9, is_moving=True)
    assert job.reply()["waits"] and job.reply()["hang"] == ""
    job.core.members.workers[2].step_time = 10.0
    job.hang(9)
    assert job.reply()["hang"] == ""


def test_a_job_shorter_than_a_sample_has_its_script_user_and_start(job, show):
    for peer in job.worker_peers:
        job.send(peer, Leave("shutdown"))
    (ended,) = job.reply()["service"]["finished"]
    assert (ended["script"], ended["started"]) == ("ddp.py", EPOCH + 100)
    started = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(EPOCH + 100))
    assert f"ddp.py  ann?[2J  {started}" in show(job.reply())["jobs"]


def test_after_a_restart_only_the_first_workers_tell_the_start(job):
    job.train(3)
    job.restart_monitoring()
    job.train(2)
    assert (job.reply()["script"], job.reply()["started"]) == ("ddp.py", None)
    for seconds in (2.0, 7.0):  # the first of these heartbeats was queued during the outage
        job.train(1, **{RUNNING_FOR: seconds})
        assert job.reply()["started"] is None
    job.train(1, **{RUNNING_FOR: 8.0})
    assert job.reply()["started"] == EPOCH + 100


def test_the_report_of_a_stop_is_passed_on(job):
    job.hang(6)
    job.send(b"admin", StopJob(AT_ONCE, "job"))
    report = job.last(b"admin", StatusReply).status
    assert job.monitoring.extend(report)["stop"] == report["stop"]


def test_events_have_no_debug_lines(job):
    job.monitoring.note("debug", "probe from a to b", "job")
    assert "probe from" not in json.dumps(job.monitoring._live())


def test_a_reply_of_the_last_release_is_shown(job, show):
    job.train(3)
    new = {"script", "user", "started", "hang", "rates", "stuck", "step_times"}

    def strip(entry):
        return {key: value for key, value in entry.items() if key not in new}

    reply = strip(job.reply())
    del reply["step"]
    reply["members"] = [strip(member) for member in reply["members"]]
    reply["service"]["running"] = [strip(row) for row in reply["service"]["running"]]
    reply["waits"] = [{"missing": [2], "ranks": [0], "seconds": 7.0, "tensor": "bias"}]
    shown = show(reply)
    assert "step 3  1.00 s a step" in shown["top"] and "running" in shown["jobs"]
    assert "rank 0 has waited 7 s for rank 2; tensor bias" in shown["status"]
    assert scrape(reply)["gradsum_workers", "job_name=job"] == 3


def test_rates_never_make_a_status_too_large(monkeypatch):
    job = Job(monkeypatch, workers=1490)
    for step in (1, 2):
        job.train(1, **dict.fromkeys((*BYTE_COUNTERS, *SHARD_COUNTERS), step << 40))
    reply = job.reply()
    assert len(CONTROL.encode(StatusReply(1, reply))) < MAX_CONTROL
    assert reply["rates"]["gradients"] == 1490 << 40
    assert "rates" in reply["members"][0] and "rates" not in reply["members"][-1]
