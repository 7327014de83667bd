"""SIGTERM, SIGINT and SIGHUP to each process, in each phase of a job, lose no work silently.

``-m "" -k serve-launchers-step-SIGHUP`` runs one case.
"""

import itertools
from signal import SIGHUP, SIGINT, SIGTERM, Signals
from typing import NamedTuple

import pytest

from tests.nodes.signaled_jobs import LIMIT, SETUPS, STEPS, TARGETS, SignaledJob

UNSAVED = 6
SIGNALS = (SIGTERM, SIGINT, SIGHUP)
ORDERLY = {0, *(128 + number for number in SIGNALS)}  # exit codes that report no loss
PHASES = ("startup", "waiting", "step", "save", "ending", "shutdown")
SWEEP = {
    "serve": "launcher other-launcher launchers terminals everything worker other-worker "
    "coordinator server",
    "relays": "relay",
    "run": "launcher terminals keeper worker coordinator server",
    "service": "launchers coordinator server",
    "tables": "launchers table-server",
}
IN_CI = {
    "serve-terminals-step-SIGHUP",
    "serve-everything-save-SIGTERM",
    "serve-launcher-ending-SIGINT",
    "run-coordinator-step-SIGTERM",
    "service-server-step-SIGHUP",
    "tables-table-server-step-SIGINT",
}


class Case(NamedTuple):
    setup: str
    target: str
    phase: str
    number: Signals

    def __str__(self):
        return f"{self.setup}-{self.target}-{self.phase}-{self.number.name}"

    @property
    def must_finish(self):
        """Whether the signal ends a daemon that has a replacement."""
        if self.target == "coordinator":
            # SIGTERM tells the coordinator of an elastic job's launcher to have its job saved.
            may_close = self.setup == "serve" and self.number == SIGTERM
            return self.number != SIGINT and not may_close  # Ctrl-C ends its jobs
        return self.target in ("keeper", "server", "relay", "table-server")

    @property
    def must_save(self):
        """Whether all steps must be on a disk. Only SIGINT to all workers interrupts each step."""
        is_interrupted = self.target == "everything" and self.number == SIGINT
        return SETUPS[self.setup].is_elastic and not is_interrupted

    @property
    def drained_machines(self):
        """The machines whose workers are asked to leave an elastic job."""
        target = TARGETS[self.target]
        if not self.must_save:
            return ()
        if "launcher" in target.roles or ("worker" in target.roles and self.number == SIGTERM):
            return target.machines
        return ()


def list_cases():
    for setup, targets in SWEEP.items():
        for values in itertools.product(targets.split(), PHASES, SIGNALS):
            case = Case(setup, *values)
            if (case.target, case.phase) != ("other-worker", "ending"):  # it has exited
                marks = () if str(case) in IN_CI else pytest.mark.long
                yield pytest.param(case, id=str(case), marks=marks)


def compute_model(momentum):
    """Return the weight of an undisturbed run."""
    weight = 0.0
    velocity = 0.0
    for step in range(STEPS):
        velocity = momentum * velocity + step + 1
        weight += velocity
    return pytest.approx(weight, rel=1e-6)


def read_models(job):
    return [float(file.read_text()) for disk in job.disks for file in disk.glob("model")]


def check_exit_codes(job, case):
    codes = job.exit_codes
    assert min(codes) >= 0, "a launcher has died of the signal"
    if case.must_finish:
        assert codes == [0, 0], "the job has failed, although the daemon had a replacement"
    # In a job of fixed size, as under torchrun, a code describes only its own machine's script.
    if 0 in (codes if job.setup.is_elastic else codes[:1]):
        assert read_models(job), "exit code 0 without a model"
    for machine in case.drained_machines:
        assert codes[machine] in ORDERLY, "a drain has failed"


def check_tracebacks(job, case):
    """Allow tracebacks only from workers whose job has failed, and from torchrun."""
    quiet = (0, 1) if case.must_finish else case.drained_machines
    for machine, log in enumerate(job.logs):
        lines = [line for line in log.splitlines() if "Traceback" in line]
        if machine in quiet:
            assert not lines
        elif not job.setup.is_torchrun:
            assert all(line.startswith("[w") for line in lines)
    assert not any("Traceback" in daemon.err for daemon in job.daemons)


def check_disks(job, case):
    expected = compute_model(momentum=0 if job.setup.has_table else 0.5)
    assert all(model == expected for model in read_models(job))
    completed = max((record["step"] for record in job.read("stepped")), default=0)
    steps = [job.resume(disk) if any(disk.glob("*/*")) else 0 for disk in job.disks]
    saved = max(steps)
    assert all(model == expected for model in read_models(job)), "a resumed run differs"
    codes = set(job.exit_codes)
    if saved >= completed:
        # A machine whose step was interrupted cannot know that a survivor saves on another disk.
        if case.must_save or min(steps) >= completed:
            assert UNSAVED not in codes, f"step {saved} is saved"
    else:
        loss = f"step {completed} was completed, but step {saved} is saved"
        assert not case.must_save, loss
        assert codes - ORDERLY, f"{loss}, and no exit code says so"


@pytest.mark.parametrize("case", list(list_cases()))
def test_a_signal_loses_no_work_silently(tmp_path, case):
    with SignaledJob(tmp_path, SETUPS[case.setup], case.phase) as job:
        job.start()
        daemon = job.send(case.target, case.number)
        job.wait(LIMIT)
        print(f"exit codes {job.exit_codes}{job.tail}")  # shown if a check fails
        check_exit_codes(job, case)
        check_tracebacks(job, case)
        check_disks(job, case)
        if daemon is not None:
            assert daemon.wait(LIMIT) == (0 if case.must_finish else 128 + SIGINT)
