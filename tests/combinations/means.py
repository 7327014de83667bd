"""The mean of the ranks' tensors under compression, as docs/api/compression.md defines it."""

import zlib

import numpy as np
import torch

from gradsum.proto.codings.names import CASTS, parse

SMALL = 4096


def make_seed(name, step):
    return zlib.crc32(name.encode()) + step * 0x5BD1E995


class Means:
    """Computes means, and keeps the residuals and the momentum of all senders.

    A sender is a rank, or a machine of ``per_machine`` ranks that add their tensors first.
    """

    def __init__(self, compression, per_machine=1, relayed=False):
        self.compression = compression
        self.per_machine = per_machine
        self.relayed = relayed
        self.ungrouped = set()  # names that each rank sends by itself
        self.form = None if compression in CASTS else parse(compression)
        self.state = {}  # (name, sender): (residual, momentum)
        self.uncommitted = {}

    def compute(self, name, tensors, seed, scale=1.0):
        """Return the mean in float32. tensors: one per rank, None for a rank that has none."""
        like = next(each for each in tensors if each is not None)
        sums, per_machine = {}, 1 if name in self.ungrouped else self.per_machine
        for rank, tensor in enumerate(tensors):
            if tensor is None and per_machine == 1:
                continue
            tensor = torch.zeros(like.shape) if tensor is None else tensor.float()
            if self.relayed and self.compression == "bf16":
                tensor = tensor.bfloat16().float()
            sums[rank // per_machine] = sums.get(rank // per_machine, 0) + tensor
        if form := self.choose_form(like.numel()):
            pushes = [self.encode(form, (name, key), sums[key], seed, scale) for key in sums]
            total = sum(form.coding.decode(push) for push in pushes) / np.float32(len(tensors))
            mean = form.coding.read(form.coding.reply(total, pushes[0]))
            return torch.tensor(mean).flatten()[: like.numel()].view(like.shape)
        wire = torch.bfloat16 if self.compression == "bf16" else like.dtype
        return (
            (sum(each.to(wire).float() for each in sums.values()) / len(tensors)).to(wire).float()
        )

    def has_state(self, size):
        return "+" in self.compression and self.choose_form(size) is not None

    def choose_form(self, size):
        if self.form is None or size >= SMALL:
            return self.form
        return parse("int8+" + self.compression.partition("+")[2]) if self.form.momentum else None

    def encode(self, form, key, tensor, seed, scale):
        """Return a push. Residuals and momentum do not include the loss scale."""
        coding, values = form.coding, tensor.numpy().reshape(-1) / scale
        residual, momentum = self.state.get(key, (0, 0))
        if form.momentum:
            momentum = values + form.momentum * momentum
            values = values + form.momentum * momentum
        values = values + residual
        padding = np.zeros(-values.size % coding.block, "f4")
        if coding.wraps and padding.size:
            padding = np.resize(values[-(values.size % coding.block) :], padding.size)
        blocks = np.append(values, padding).reshape(-1, coding.block)
        push = coding.encode(blocks * scale, seed % 2**32)
        if form.feedback:
            sent = coding.decode(push).reshape(-1)[: values.size] / scale
            residual = values - sent
            if form.momentum and coding.chooses:
                momentum[sent != 0] = 0
        self.uncommitted[key] = residual, momentum
        return push

    def commit(self):
        self.state |= self.uncommitted
        self.roll_back()

    def roll_back(self):
        self.uncommitted = {}

    def take_residual(self, name, sender):
        return torch.as_tensor(self.uncommitted.pop((name, sender), (0, 0))[0])

    def forget(self, sender):
        self.state = {key: kept for key, kept in self.state.items() if key[1] != sender}
