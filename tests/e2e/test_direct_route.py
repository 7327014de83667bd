"""Relays stand by while a job sums shards, and return for compression (L6), as processes."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from gradsum import config
from gradsum.deploy.service.planning import make_relay_variables
from gradsum.deploy.service.queries import ask
from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import request_direct_route
from gradsum.worker.tensors.compression import require_compressor
from gradsum.worker.tensors.wire_bytes import spec_of
from tests.e2e.plain_worker import Plain, members, outcomes
from tests.e2e.relays import add_relay, require_sums, serving
from tests.support.daemons import START, Daemons
from tests.support.polling import until
from tests.support.processes import Process

SIZE = 2
FORMS = ("int8", "topk:0.1", "fp16")


@contextmanager
def start_job(daemons: Daemons, local: str) -> Iterator[list[Plain]]:
    """Start workers with the variables that a launcher gives them for this value of ``local``."""
    flags = ({"coordinator": daemons.address, "rank": r, "world_size": SIZE} for r in range(SIZE))
    with members([config.load(each, make_relay_variables(local)) for each in flags]) as job:
        yield job


def on_all(job: list[Plain], work: Callable[[Plain], Any]) -> list[Any]:
    results = outcomes(*(partial(work, plain) for plain in job), limit=START)
    assert not any(isinstance(result, Exception) for result in results), results
    return results


def is_direct(plain: Plain) -> bool:
    return not plain.session.io_thread.core.plan.relayed


def sum_shard(plain: Plain) -> None:
    request_direct_route(Client(plain.session))
    own = np.full(1_000, plain.session.rank + 1, "f4")
    assert set(plain.push("shard", own, route=make_shard_route(0, 1)).wait()) == {3.0}


def sum_compressed(plain: Plain, form: str) -> bytes:
    generator = torch.Generator().manual_seed(plain.session.rank)
    tensor = torch.randn(20_000, generator=generator)
    wire = require_compressor(form).form_for(tensor, alone=False)
    (entry,) = Client(plain.session).enter([spec_of(form, tensor, Policy(), 1, wire)])
    started = entry.sum(plain.session, tensor, tensor, average=True, priority=0)
    started.handle.wait(START)
    return started.finish().numpy().tobytes()


def describe_relay(daemons: Daemons) -> dict[str, Any]:
    return ask(daemons.address, START)["relays"][0]


def has_reported_standing_by(daemons: Daemons) -> bool:
    """A relay has no plan between jobs either, but then it has no counters."""
    relay = describe_relay(daemons)
    return relay["epoch"] == 0 and "pushed_plain" in relay["info"]


def count_shared_bytes(process: Process) -> int:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("RssShmem"))


def test_relays_stand_by_for_shards_and_compression_gives_the_bits_of_an_explicit_relay(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(tmp_path, SIZE) as daemons:
        relay = add_relay(daemons)
        with start_job(daemons, "relay") as job:
            on_all(job, sum_shard)
            assert not any(map(is_direct, job))
            expected = {form: on_all(job, partial(sum_compressed, form=form)) for form in FORMS}
        for form in FORMS:
            with start_job(daemons, "auto") as job:
                on_all(job, lambda plain: plain.total("counts", np.ones(1 << 20, "i4")))
                assert count_shared_bytes(relay) > 1 << 20
                early = job[0].push("early", np.full(70_001, 4.0, "f4"))
                request_direct_route(Client(job[1].session))  # the other rank does nothing
                assert is_direct(job[1])
                late = job[1].push("early", np.full(70_001, 1.0, "f4"))
                assert set(early.wait()) == set(late.wait()) == {5.0}
                on_all(job, sum_shard)
                until(lambda: not count_shared_bytes(relay), START, "the relay has no memory")
                until(lambda: has_reported_standing_by(daemons), START, "a heartbeat")
                assert describe_relay(daemons)["info"]["pushed_plain"] >= 4 << 20
                with pytest.raises(UsageError, match="is not supported with relays"):
                    job[0].push("total", np.ones(4, "f4"), op="state", root=0)
                with pytest.raises(UsageError, match="relays sum the ranks of each machine first"):
                    sum_compressed(job[0], "topk:0.1+ef")
                assert all(map(is_direct, job))
                assert on_all(job, partial(sum_compressed, form=form)) == expected[form]
                on_all(job, sum_shard)
                assert not any(map(is_direct, job))
        assert relay.running and not daemons.complaints()
        assert "stands by" in relay.err and "WARNING" not in relay.err
    warnings = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert not [text for text in warnings if "relay" in text or "reconnect" in text]


def test_the_first_large_sum_already_passes_the_relays_that_it_brings_back(tmp_path: Path) -> None:
    def sum_large(plain: Plain) -> bool:
        pushed = plain.push("large", np.ones(1 << 19, "f4"))
        has_relays = not is_direct(plain)
        assert set(pushed.wait()) == {2.0}
        return has_relays

    with serving(tmp_path, SIZE) as daemons:
        add_relay(daemons)
        with start_job(daemons, "auto") as job:
            on_all(job, sum_shard)
            assert all(map(is_direct, job))
            assert on_all(job, sum_large) == [True, True]


def test_a_direct_job_outlasts_its_relay_coordinator_and_a_server_and_then_gets_relays_back(
    tmp_path: Path, unused_address: str
) -> None:
    def kill(process: Process) -> None:
        os.kill(process.pid, signal.SIGKILL)
        process.wait(10.0)

    journal = ("--journal", str(tmp_path / "journal"))
    with serving(tmp_path, SIZE, "--bind", unused_address, *journal) as daemons:
        relay = add_relay(daemons)
        with start_job(daemons, "auto") as job:
            on_all(job, sum_shard)
            kill(relay)
            require_sums(job, 1, 3)
            relay = add_relay(daemons, "--once")
            relay.wait_for_log("stands by", START)
            kill(daemons.coordinator)
            relay.wait_for_log("the job continues without it", START)
            require_sums(job, 3, 5)
            sizes = ("--workers", str(SIZE), "--servers", "2")
            daemons.start_coordinator(*sizes, *journal, bind=daemons.address)
            kill(daemons.servers[0])
            require_sums(job, 5, 7)
            assert all(map(is_direct, job))
            shown = daemons.gradsum("status", "--coordinator", daemons.address)
            assert shown.wait(START) == 0 and "standing by" in shown.out
            first, second = on_all(job, partial(sum_compressed, form="int8"))
            assert first == second and not any(map(is_direct, job))
            require_sums(job, 7, 9)
        assert relay.wait(START) == 0
