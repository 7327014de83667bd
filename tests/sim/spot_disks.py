"""The disks and the training of simulated spot machines, which run the real ``StageCore``.

A model is the list of the jobs that have trained its steps, so the checks know where it comes from
without the stamps that they test.
"""

from dataclasses import dataclass, field
from os.path import commonprefix
from typing import NamedTuple

from gradsum.worker.elastic.lineage import Checkpoint, Segment, Stamp, StartTimes
from gradsum.worker.elastic.settling import Memory, StageCore

EVERY, LIMIT = 5, 2  # save_steps and save_total_limit


class Violation(AssertionError):
    """Its first argument names the property: descent, newest, brought, one job or finishes."""


class Saved(NamedTuple):
    checkpoint: Checkpoint
    model: tuple


@dataclass(eq=False)
class Run:
    """A first launch: the model that it began from, the saves that were there, and its jobs.

    If a partition comes between the first start and the choice of a checkpoint, each side has to
    choose among the disks of its own ``founders``, so there may be several origins.
    """

    founders: list
    origins: list = field(default_factory=list)
    present: list = field(default_factory=list)
    jobs: set = field(default_factory=set)

    def require_descent(self, model):
        shared = max((len(commonprefix([model, each])) for each in self.origins), default=0)
        if not self.jobs.issuperset(model[shared:]):
            raise Violation("descent", f"the model has steps of {set(model[shared:]) - self.jobs}")


@dataclass
class Disk:
    saves: list = field(default_factory=list)  # the oldest file first
    kept: list = field(default_factory=list)
    has_returned: bool = False  # its launcher has found the record of the first start

    def list_checkpoints(self):
        return [each.checkpoint for each in self.saves]


def make_stale_disk(rng, name):
    """Return a disk with the checkpoints of another experiment, with or without stamps."""
    stamp = rng.choice((None, Stamp(name, 0, (Segment(0, name, (0, 0)),))))
    last = EVERY * rng.choice((2, 6, 12, 60))
    steps = last - EVERY, last
    return Disk([Saved(Checkpoint("", (n, 0), stamp, name), (name,) * n) for n in steps])


def create_stage(machine):
    memory = Memory(machine.core.identity, True, machine.record, machine.disk.has_returned)
    return StageCore(0, memory, StartTimes(), has_failover=True)


class Training:
    """What the workers of one job do, from its start on."""

    def __init__(self, name, starters, run):
        self.name, self.run = name, run
        stages = {machine: create_stage(machine) for machine in starters}
        assert len({each.run for each in stages.values()}) == 1, "the starters disagree"
        models = {}
        for machine, stage in stages.items():
            stage.agree_on_run([each.memory for each in stages.values()], shares_disk=False)
            saves = [each for each in machine.disk.saves if stage.may_resume(each.checkpoint)]
            stage.loaded, models[stage] = max(saves, key=lambda s: len(s.model), default=(None, ()))
        self.model = max(models.values(), key=len)
        for stage, model in models.items():
            stage.is_replaced = model != self.model

        present = [each for machine in starters for each in machine.disk.saves]
        if not any(each.run for each in starters):
            first = [
                s for machine in starters if machine in run.founders for s in machine.disk.saves
            ]
            run.origins.append(max((each.model for each in first), key=len, default=()))
            run.present += first
        self.run.require_descent(self.model)
        own = [len(each.model) for each in present if each.model[-1] in self.run.jobs]
        if len(self.model) < max(own, default=0):
            raise Violation("newest", f"{name} starts at {len(self.model)}, not at {max(own)}")
        self.run.jobs.add(name)
        offers = [self.make_offer(*each, joins=False) for each in stages.items()]
        for machine, stage in stages.items():
            self.settle(machine, stage, offers)

    @property
    def position(self):
        return len(self.model), 0

    def make_offer(self, machine, stage, joins):
        found = machine.disk.list_checkpoints()
        return stage.make_offer(self.name, self.position, found, joins=joins)

    def admit(self, machine):
        stage = create_stage(machine)
        running = self.make_offer(*self.informed, joins=False)
        self.settle(machine, stage, [running, self.make_offer(machine, stage, joins=True)])

    def settle(self, machine, stage, offers):
        if machine.run not in (None, self.run):
            raise Violation("descent", f"{machine.name} has changed its run")
        stage.adopt_offers(offers, self.position, absent=())
        machine.run, machine.record, machine.model = self.run, stage.record, self.model
        machine.stage, self.informed, disk = stage, (machine, stage), machine.disk
        disk.kept += [each for each in disk.saves if stage.must_keep(each.checkpoint)]
        disk.saves = [each for each in disk.saves if each not in disk.kept]

    def take_step(self, members):
        self.model += (self.name,)
        for machine in members:
            machine.model = self.model
        if len(self.model) % EVERY == 0:
            save(members[0])


def save(machine):
    """Save as the Trainer does, which replaces the same step and deletes the oldest files."""
    model, disk, run = machine.model, machine.disk, machine.run
    if not model or any(each.model == model for each in disk.saves):
        return
    before = disk.saves
    new = Saved(Checkpoint("", (len(model), 0), machine.record.stamp), model)
    machine.stage.note_position(new.checkpoint.position)
    if machine.stage.is_superseded(disk.list_checkpoints(), is_evicted=False):
        disk.saves = [*before, new]
        return
    disk.saves = [*(each for each in before if len(each.model) != len(model)), new][-LIMIT:]
    for old in before:
        if old in disk.saves or old.model == model[: len(old.model)]:
            continue
        if old.model[-1] in run.jobs:
            raise Violation("newest", f"step {len(model)} has replaced {len(old.model)} of its run")
        if all(old.model != each.model for each in run.present):
            raise Violation("brought", f"{machine.name} has lost a checkpoint of {old.model[-1]}")
