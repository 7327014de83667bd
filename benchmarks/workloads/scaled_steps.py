"""Trains on the scale model of benchmarks/scale, where all rates are as small as the model."""

from __future__ import annotations

import ctypes
import gc
import pathlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

from benchmarks.harness.errors import Failed
from benchmarks.harness.spec import Traits
from benchmarks.scale import costs
from benchmarks.scale.blocks import Block, HybridPasses, Passes
from benchmarks.scale.gradsum_charges import charge_gradsum
from benchmarks.scale.ledger import TOLERANCE, Ledger, is_close
from benchmarks.scale.machines import MACHINES, Machine
from benchmarks.scale.nccl_charges import charge_diverted_shards, charge_nccl
from benchmarks.scale.resources import Resources
from benchmarks.workloads.cuda_steps import TOKENS, CudaSteps, ZeroSteps
from gradsum.system.summary_notes import read_verdict
from gradsum.worker.data_parallel.backend.comparison import Comparison
from gradsum.worker.data_parallel.backend.comparison_core import Path
from gradsum.worker.session.global_session import default

WARMUP_ROUNDS: Final = 5


@cache
def _install_charges(system: str) -> Resources:
    resources = Resources()
    if system == "nccl":
        charge_nccl(resources)
    else:
        charge_gradsum(resources)
    return resources


def _find_comparison() -> Comparison:
    comparison = default.get().features.find(Comparison)
    if comparison is None:
        raise Failed("the job needs the setting compare or compare_all")
    return comparison


def count_bus_bytes() -> Counter[str]:
    """Return what the fake CUDA has copied between this rank's GPU and the host."""
    count = ctypes.CDLL(None).fake_bus_bytes
    count.restype = ctypes.c_int64
    return Counter(upload=count(0), download=count(1))


@dataclass
class ScaledSteps(CudaSteps):
    """Times a step on two such machines. Its details have the busy seconds of each resource."""

    traits = Traits(warmup_rounds=WARMUP_ROUNDS, deadline=900, repeats_nccl=True)
    width = costs.WIDTH

    machine: Machine = MACHINES["4x40"]
    blocks: int = costs.BLOCKS  # fewer stand for a smaller model, with a shorter computation
    sums: str = ""  # "group" for ``local=group``, or "nccl" for what ``--compare`` has given to it

    def prepare_process(self) -> None:
        _install_charges(self.spec.system)

    def set_up(self) -> None:
        self._resources = _install_charges(self.spec.system)
        self._system = self.spec.system  # that runs the next step's calls
        self._resources.kind = self.kind
        self._resources.is_timed = False
        self._resources.sums = self.sums
        self._resources.takes_one_hop = costs.takes_one_hop(self.machine, self.kind, self.sums)
        if self.sums == "nccl" and self._system == "gradsum":
            self._settle_comparison()
        self._costs = costs.list_costs(self.machine, self.kind, self.sums)
        self._passes = Passes(self._resources)
        if self.kind == "hsdp":
            self._passes = HybridPasses(self._resources, self.blocks)
        super().set_up()
        gc.freeze()

    def _settle_comparison(self) -> None:
        """Begin after the verdict. A test checks that ``--compare`` really chooses NCCL."""
        schedule = _find_comparison().schedule
        while not schedule.is_decided:
            schedule.advance(Path.BACKEND)

    def _create_block(self) -> Any:
        return Block(self._passes, is_frozen=self.kind == "lora")

    def _wrap(self, model: nn.Module) -> Any:
        if self.kind != "ddp":
            return super()._wrap(model)
        self._add_neighbors_gradients(model)
        ddp = super()._wrap(model)
        if self.spec.system == "nccl":  # without a hook, DDP's calls would bypass Python
            ddp.register_comm_hook(None, allreduce_hook)
        return ddp

    def _add_neighbors_gradients(self, model: nn.Module) -> None:
        """Add a fixed gradient for each other GPU, since a machine's float32 sum condenses less."""
        generator = torch.Generator().manual_seed(self.rank)
        for batch in torch.randn(self.machine.gpus - 1, TOKENS, self.width, generator=generator):
            with torch.autocast("cuda", torch.bfloat16):
                loss = model(batch.cuda()).float().square().mean()
            loss.backward()
        for weight in model.parameters():
            if weight.grad is not None:
                weight.register_hook(weight.grad.add)
        model.zero_grad()

    def end_warm_up(self) -> None:
        self._idle_seconds = self._seconds
        self._resources.is_timed = True

    def _expect_bytes(self) -> Counter[str]:
        sums = self._resources.sums
        return costs.expect_bytes(self.machine, self.kind, self._system, self.blocks, sums)

    def time_round(self) -> float:
        self._ledger = Ledger(self._costs, self._expect_bytes())
        self._resources.ledger = self._ledger
        copied = count_bus_bytes()
        self._seconds = super().time_round()
        self._copied = count_bus_bytes() - copied
        self._resources.ledger = None
        return self._seconds

    def _compute_loss(self, batch: Tensor) -> Any:
        loss = super()._compute_loss(batch)
        loss.item()  # as in a script that logs it
        return loss

    def check_round(self) -> int:
        if self.round >= WARMUP_ROUNDS and (faults := list(self._list_faults())):
            remedy = "make the charges of benchmarks/scale follow the code that does this work"
            raise Failed(f"{self.kind} with {self._system}: {'; '.join(faults)}; {remedy}")
        return super().check_round()

    def _list_faults(self) -> Iterator[str]:
        """Compare the charges with their formulas, and with the counters of the emulation."""
        seen = self._ledger.seen
        yield from self._ledger.list_faults()
        for charge, nbytes in self._copied.items():
            if not is_close(seen[charge], nbytes):
                yield f"the charge {charge!r} saw {seen[charge]:,} of {nbytes:,} copied bytes"
        details = self.read_details()
        free = details["nccl_bytes"] - seen["ring"] / 2 - seen["tree"]
        if free > TOLERANCE * self.blocks * costs.BLOCK_BYTES:
            yield f"NCCL sent {free:,.0f} bytes without a charge"
        calls = costs.count_calls(self.kind, self.blocks)
        least = (calls.scattered / 2 + calls.summed - seen["tree"]) / 4  # none condense that far
        if self._system == "gradsum" and details["link_bytes"] < least:
            yield f"only {details['link_bytes']:,} bytes crossed the link"

    def read_details(self) -> dict[str, float]:
        details = super().read_details()
        busy = self._ledger.sum_busy_times()
        if self.spec.system == "gradsum":
            busy["link"] = details["link_bytes"] * 8e-6 / self.spec.timed_mbit
        return details | {f"{resource}_s": seconds for resource, seconds in busy.items()}

    def read_summary(self) -> dict[str, float]:
        summary = {"idle_s": self._idle_seconds}
        if self._ledger.seen["scatter"]:
            summary["threads"] = costs.count_shard_threads(self.machine)
        return summary


@dataclass
class ScaledZeroSteps(ScaledSteps, ZeroSteps):
    """The same for DeepSpeed's ZeRO."""


@dataclass
class ComparedSteps(ScaledSteps):
    """Lets ``--compare-all`` or ``--compare`` choose, and times the steps after its verdict.

    The comparison's steps follow the warm-up, and each must see the charges of its own path.
    """

    def prepare_process(self) -> None:
        charge_diverted_shards(_install_charges(self.spec.system))

    def prepare_round(self) -> None:
        comparison = _find_comparison()
        while True:
            is_served = comparison.schedule.path is Path.SERVICE
            self._resources.sums = "" if is_served else "nccl"
            self._system = "gradsum" if is_served or not comparison.covers_shards else "nccl"
            super().prepare_round()
            if self.round <= WARMUP_ROUNDS or comparison.schedule.is_decided:
                return
            self.time_round()
            if self.check_round():
                raise Failed("the loss is not finite")

    def read_summary(self) -> dict[str, Any]:
        node = default.get().session.settings.node
        if self.rank or not node or (verdict := read_verdict(pathlib.Path(node))) is None:
            return {}
        return {"verdict": verdict.text}


@dataclass
class ComparedZeroSteps(ComparedSteps, ZeroSteps):
    """The same for DeepSpeed's ZeRO."""
