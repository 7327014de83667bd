"""One seed of the launchers' simulator: random faults, and then a calm in which the job must end.

``python -m tests.sim.spot_faults SEED`` prints what happens.
"""

import math
import sys
from collections import Counter
from itertools import combinations

from gradsum.proto.control import LauncherState
from tests.sim.spot_cluster import LEASE, START_TIMEOUT, Cluster
from tests.sim.spot_disks import Disk, Violation, make_stale_disk


class Scenario:
    def __init__(self, seed):
        self.cluster = cluster = Cluster(seed)
        self.rng, self.size = cluster.rng, cluster.sizes[0]
        self.together = Counter()  # the ticks that two machines have spent in one job

    def run(self, ticks, until=lambda: False):
        def watch():
            for job in self.cluster.list_jobs():
                machines = [w.machine for w in job.members if job.machine.reaches(w.machine)]
                self.together.update(map(frozenset, combinations(machines, 2)))
            return until()

        return self.cluster.run(ticks, watch)

    def list_active(self):
        return [m for m in self.cluster.machines.values() if m.state is LauncherState.ACTIVE]

    def draw_disk(self):
        cluster, kind = self.cluster, self.rng.choice(("empty", "stale", "old", "old"))
        if kind == "old" and cluster.stopped:
            cluster.events["returned disk"] += 1
            return cluster.stopped.pop(self.rng.randrange(len(cluster.stopped))).disk
        if kind == "stale":
            cluster.events["stale disk"] += 1
            return make_stale_disk(self.rng, f"experiment {next(cluster.numbers)}")
        return Disk()

    def launch_all(self, may_be_late=True):
        for rank in self.rng.sample(range(self.size), self.size):
            self.cluster.boot(
                f"10.0.0.{rank + 1}:7700", rank, self.cluster.listed, self.draw_disk()
            )
            if may_be_late:
                self.run(self.rng.choice((0, 0, 0, 1, 3, 3, START_TIMEOUT + 30)))

    def stop_all(self):
        if self.rng.random() < 0.5:
            for machine in self.list_active():
                machine.shut_down(LauncherState.CLOSING)
            self.run(4)
        for machine in [*self.cluster.machines.values()]:
            self.cluster.remove(machine)

    def relaunch(self):
        self.stop_all()
        self.launch_all()

    def lose(self):
        if machines := self.list_active():
            machine = self.rng.choice(machines)
            if self.rng.random() < 0.3:
                machine.shut_down(LauncherState.CLOSING)
            else:
                self.cluster.remove(machine)

    def add(self, contact=None):
        """Boot a machine at a listed address, or at a new one with that of a living machine."""
        cluster, rng = self.cluster, self.rng
        free = [address for address in cluster.listed if address not in cluster.machines]
        able = [each for each in self.list_active() if each.coordinator]
        rank = rng.randrange(self.size)
        if contact is None and free and (not able or rng.random() < 0.4):
            machine = cluster.boot(rng.choice(free), rank, cluster.listed, self.draw_disk())
            machine.side = rng.choice(able).side if able else 0
        elif able:
            contact = contact or rng.choice(able)
            listed = cluster.listed if contact.address in cluster.listed else (contact.address,)
            address = f"10.0.1.{next(cluster.numbers)}:7700"
            machine = cluster.boot(address, rank, listed, self.draw_disk(), rng.random() < 0.9)
            machine.side = contact.side

    def replace(self):
        if len(self.list_active()) >= self.size:
            self.lose()
            self.run(self.rng.choice((0, 2, 2 * LEASE)))
        self.add()

    def split(self, sides=(0, 0, 1, 1, 2)):
        for machine in self.cluster.machines.values():
            machine.side = self.rng.choice(sides)
        self.cluster.log(f"sides: { {m: m.side for m in self.cluster.machines.values()} }")

    def heal(self):
        self.split((0,))

    def can_meet(self, first, second):
        """Return whether a machine of one job has the address of a coordinator of the other."""
        pairs = [(a.machine, b.machine) for a in first.members for b in second.members]
        return any(
            a.address in b.listed or b.address in a.listed or self.together[frozenset((a, b))] > 5
            for a, b in pairs
            if a.coordinator and b.coordinator
        )

    def list_splits(self):
        pairs = combinations(self.cluster.list_jobs(), 2)
        return [
            (a, b) for a, b in pairs if a.training.run is b.training.run and self.can_meet(a, b)
        ]

    def require_one_job(self):
        """Heal the network. Of two jobs, the one that is clearly ahead must keep its steps."""
        splits = [
            sorted((job.training for job in pair), key=lambda each: len(each.model))
            for pair in self.list_splits()
        ]
        behind = [a for a, b in splits if len(b.model) - len(a.model) > LEASE]
        self.heal()
        self.run(4 * LEASE)
        if not self.run(8 * LEASE, lambda: not self.list_splits()):
            raise Violation("one job", "two jobs of one run remain")
        if any(job.training in behind for job in self.cluster.list_jobs()):
            raise Violation("one job", "the job that was behind remains")

    def require_end(self):
        """Give a machine that has trained enough others, or else launch all again."""
        cluster = self.cluster
        known = {m for pair, ticks in self.together.items() if ticks > 5 for m in pair}
        survivor = next((m for m in self.list_active() if m in known and m.coordinator), None)
        if survivor is None:
            self.stop_all()
            self.launch_all(may_be_late=False)
        else:
            for machine in self.list_active():  # whose job the new machines might join instead
                if machine.core.identity.run != survivor.core.identity.run:
                    cluster.remove(machine)
            for _ in range(cluster.sizes[1] - 1):
                self.add(survivor)
        cluster.may_finish, cluster.export_failures = True, 0.4
        if not self.run(15 * LEASE, lambda: cluster.finished):
            raise Violation("finishes", "the job does not end")
        if survivor is not None and survivor.run not in cluster.finished:
            raise Violation("descent", "another run has finished")

    def require_true_exits(self):
        """A launcher must report its failed export, unless another machine has made up for it."""
        cluster, exporters = self.cluster, self.cluster.exporters
        if not self.run(15 * LEASE, lambda: not set(exporters) & set(self.list_active())):
            raise Violation("finishes", "a launcher does not exit after its export")
        is_saved = any(each.leads for each in exporters)
        is_reported = any(each.reports_failure for each in exporters)
        if not (is_saved or is_reported):
            raise Violation("unsaved", "no machine has the model, and none reports a failure")
        if is_saved and is_reported and len(cluster.finished) == 1:
            raise Violation("taken over", "a launcher fails although the model is saved")
        cluster.events["failed export"] += is_reported
        cluster.events["takeover"] += is_saved and any(m.has_failed_export for m in exporters)

    def play(self):
        rng, faults = self.rng, [self.lose, self.add, self.heal, self.relaunch]
        faults += 5 * [self.replace] + 3 * [self.split]
        self.launch_all()
        self.run(rng.choice((8, 12, 30, 30)))
        for _ in range(rng.randint(2, 7)):
            rng.choice(faults)()
            self.run(rng.choice((1, 5, LEASE + 2, 25, 25, 50)))
        self.cluster.settings.start_timeout = math.inf
        self.require_one_job()
        self.require_end()
        self.require_true_exits()
        disks = (each.disk for each in (*self.cluster.machines.values(), *self.cluster.stopped))
        self.cluster.events["kept"] += any(disk.kept for disk in disks)
        return self.cluster.events


if __name__ == "__main__":
    scenario = Scenario(int(sys.argv[1]))
    try:
        scenario.play()
    finally:
        print(scenario.cluster.sizes, *scenario.cluster.lines, sep="\n")
