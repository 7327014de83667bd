"""What each way must compute: one process runs the scripts of all ranks in turn."""

import copy
from dataclasses import dataclass

import torch

from tests.combinations.means import Means, make_seed
from tests.combinations.practices import MIDDLE


class Reference:
    def __init__(self, scripts, compression, per_machine, relayed):
        self.scripts = scripts
        self.means = Means(
            "none" if scripts[0].model.lossless else compression, per_machine, relayed
        )
        self.names = [name for name, _ in scripts[0].model.named_parameters()]

    def get_replicas(self, name):
        return [script.model.get_parameter(name) for script in self.scripts]

    def run(self, history):
        """Return the final weights of each rank."""
        for step in range(history.steps):
            if step == MIDDLE and history.rejoined is not None:
                self.flush()
                absent = self.scripts.pop()
                self.means.forget(absent.rank)
            if step == history.rejoined:
                self.admit(absent)
            for script in self.scripts:
                script.alone = MIDDLE <= step < (history.rejoined or 0)
                script.prepare(step)
            self.take_step(step)
        self.flush()
        first, split = self.scripts[0].model.state_dict(), self.scripts[0].split
        return [
            first | ({split: s.model.state_dict()[split]} if split else {}) for s in self.scripts
        ]

    def admit(self, script):
        script.model.load_state_dict(self.scripts[0].model.state_dict())
        script.optimizer.load_state_dict(copy.deepcopy(self.scripts[0].optimizer.state_dict()))
        self.scripts.append(script)

    def take_step(self, step):
        raise NotImplementedError

    def flush(self):
        pass


class LockStep(Reference):
    """Every rank steps with the mean gradient. A skipped step leaves no trace."""

    def __init__(self, scripts, *network, every_pass=False, sends_zeros=False):
        """every_pass: as in DDP, each backward pass outside of no_sync() ends with a mean. With
        residuals or momentum, that must not change the result. sends_zeros: a rank that has not
        used a parameter sends a zero gradient, and with it its residual, instead of nothing."""
        super().__init__(scripts, *network)
        self.every_pass = every_pass and not scripts[0].uses_no_sync
        self.sends_zeros = sends_zeros
        self.applied = 0
        if scripts[0].split:  # each expert has half of the ranks
            for replica in self.get_replicas(scripts[0].split):
                replica.register_hook(lambda gradient: gradient / 2)

    def take_step(self, step):
        passes = self.scripts[0].passes
        for index in range(passes):
            for script in self.scripts:
                script.backward(step, index)
            for name in self.names:
                stateful = self.means.has_state(self.get_replicas(name)[0].numel())
                if name == self.scripts[0].split:
                    self.average_experts(name, last=index == passes - 1)
                elif index == passes - 1 or (self.every_pass and not stateful):
                    self.average_gradient(name)
        gradients = [p.grad for p in self.scripts[0].model.parameters() if p.grad is not None]
        if all(gradient.isfinite().all() for gradient in gradients):
            self.means.commit()
            self.applied += 1
        else:
            self.means.roll_back()
        for script in self.scripts:
            script.update()

    def average_experts(self, name, last):
        """Average over the holders of each expert. Under torch's DDP, nothing is compressed."""
        means = Means("none") if self.sends_zeros else self.means
        for index in range(2):
            replicas, label = self.get_replicas(name)[index::2], f"{name}.{index}"
            due = last or (self.every_pass and not means.has_state(replicas[0].numel()))
            if due and len(replicas) > 1 and replicas[0].grad is not None:
                means.ungrouped.add(label)
                mean = means.compute(
                    label, [p.grad for p in replicas], make_seed(label, self.applied)
                )
                for replica in replicas:
                    replica.grad = mean.clone()

    def average_gradient(self, name):
        replicas, scale = self.get_replicas(name), self.scripts[0].get_loss_scale()
        missing = torch.zeros_like(replicas[0]) if self.sends_zeros else None
        gradients = [missing if p.grad is None else p.grad for p in replicas]
        if any(p.grad is not None for p in replicas):
            mean = self.means.compute(name, gradients, make_seed(name, self.applied), scale)
            for replica in replicas:
                replica.grad = mean.to(replica.dtype, copy=True)


class WrappedModel(LockStep):
    """A group does not sum the parameters that were frozen when the model was wrapped."""

    def __init__(self, scripts, *network):
        super().__init__(scripts, *network, every_pass=True)
        if not self.means.relayed:
            named = scripts[0].model.named_parameters()
            self.means.ungrouped = {name for name, p in named if not p.requires_grad}


@dataclass
class Fragment:
    number: int
    names: list
    sent: int = 0
    trained: bool = False  # since it was last sent
    in_flight: dict | None = None  # name: (mean, each rank's delta, each rank's residual)


class LocalSteps(Reference):
    """Ranks step alone, and mean deltas move the common parameters (docs/api/asynchronous.md)."""

    def __init__(
        self,
        scripts,
        compression,
        per_machine,
        relayed,
        *,
        sync_every,
        fragments=1,
        overlap=0,
        make_outer=None,
    ):
        compression, _, momentum = compression.partition("+nesterov:")
        per_machine = per_machine if relayed else 1  # a group sums only gradients
        super().__init__(scripts, compression, per_machine, relayed)
        self.momentum, self.velocities = float(momentum or 0), {}
        self.sync_every, self.overlap, self.clock = sync_every, overlap, 0
        self.common = {n: self.get_replicas(n)[0].detach().float().clone() for n in self.names}
        self.outer = make_outer and make_outer(self.common.values())
        self.fragments = [Fragment(number, []) for number in range(fragments)]
        names = self.find_new_parameters()
        for index, name in enumerate(names):
            middle = self.count_elements(names[:index]) + self.count_elements([name]) / 2
            self.fragments[int(middle * fragments / self.count_elements(names))].names.append(name)

    def count_elements(self, names):
        return sum(self.common[name].numel() for name in names)

    def find_new_parameters(self):
        known = {name for fragment in self.fragments for name in fragment.names}
        return [n for n in self.names if n not in known and self.get_replicas(n)[0].requires_grad]

    def take_step(self, step):
        for name in self.find_new_parameters():
            min(self.fragments, key=lambda each: self.count_elements(each.names)).names.append(name)
        for script in self.scripts:
            for index in range(script.passes):
                script.backward(step, index)
            script.update()
        self.clock += 1  # also if the step was skipped
        for fragment in self.fragments:
            fragment.trained = True
            first = self.sync_every * (fragment.number + 1) // len(self.fragments)
            phase = (self.clock - first) % self.sync_every
            if phase == 0:
                self.send(fragment, self.means)
            if phase == self.overlap:
                self.receive(fragment, overlapped=self.overlap > 0)

    @torch.no_grad()
    def send(self, fragment, means):
        def flatten(script):
            pairs = [(script.model.get_parameter(n), self.common[n]) for n in fragment.names]
            return torch.cat([(p.float() - common.to(p.dtype)).flatten() for p, common in pairs])

        deltas, label = list(map(flatten, self.scripts)), f"fragment {fragment.number}"
        mean = means.compute(label, deltas, make_seed(label, fragment.sent))
        residuals = [means.take_residual(label, s.rank).expand_as(mean) for s in self.scripts]
        sizes = [self.common[name].numel() for name in fragment.names]
        pieces = torch.stack([mean, *deltas, *residuals]).split(sizes, dim=1)
        fragment.sent, fragment.trained, fragment.in_flight = fragment.sent + 1, False, {}
        for name, piece in zip(fragment.names, pieces, strict=True):
            rows = piece.unflatten(1, self.common[name].shape)
            fragment.in_flight[name] = (rows[0], *rows[1:].chunk(2))
            for replica, delta in zip(self.get_replicas(name), rows[1:], strict=False):
                if replica.dtype != delta.dtype:  # rounding must not count as a later delta
                    replica.copy_(self.common[name] + delta)

    @torch.no_grad()
    def receive(self, fragment, overlapped=False, plain=False):
        """Apply the round in flight. Ranks keep their residuals and what they learned meanwhile."""
        for name, (mean, deltas, residuals) in (fragment.in_flight or {}).items():
            common = self.common[name]
            as_sent = common + deltas
            if self.momentum and not plain:
                self.velocities[name] = mean + self.momentum * self.velocities.get(name, 0)
                mean.add_(self.momentum * self.velocities[name])
            if self.outer and not plain:
                common.grad = -mean
                self.outer.step()
                common.grad = None
            else:
                common += mean
            for p, sent, residual in zip(self.get_replicas(name), as_sent, residuals, strict=True):
                learned = p.float() - sent.to(p.dtype) if overlapped else 0
                p.copy_(common.to(p.dtype).float() + learned + residual)
        fragment.in_flight = None

    def flush(self):
        for fragment in self.fragments:
            self.receive(fragment, overlapped=True)
            if fragment.trained:
                self.send(fragment, self.means)
                self.receive(fragment)
            pairs = [(p, self.common[n]) for n in fragment.names for p in self.get_replicas(n)]
            if not all(torch.equal(p, common.to(p.dtype)) for p, common in pairs):
                self.send(fragment, Means("none"))
                self.receive(fragment, plain=True)
        self.clock = 0

    def admit(self, script):
        for fragment in self.fragments:
            self.receive(fragment, overlapped=True)
        super().admit(script)
        script.model.load_state_dict(self.common)
