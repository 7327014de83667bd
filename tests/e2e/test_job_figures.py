"""The status, ``top`` and the metrics of a real job have its true steps and bytes."""

import json
import sys
from contextlib import closing
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.promises.monitoring import fetch
from tests.support.daemons import START, Daemons
from tests.support.polling import until

WORKER = Path(__file__).with_name("stepping_worker.py")
MIB = 1 << 20
RATES, WEIGHTS = 264, 64  # bytes by which ranks compare these: in each step, and once


def query(daemons, *words):
    command = daemons.gradsum(*words, "--coordinator", daemons.address, "--json")
    assert command.wait() == 0, command.tail
    return json.loads(command.out)


def scrape(daemons, name):
    """Return the values of a member's metric, by role and number."""
    return {
        f"{sample.labels['role']} {sample.labels['number']}": sample.value
        for family in text_string_to_metric_families(fetch(daemons.coordinator, "/metrics")[1])
        for sample in family.samples
        if sample.name == name
    }


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_ten_steps_of_one_mebibyte(transport, tmp_path):
    with closing(Daemons(tmp_path, GRADSUM_HEARTBEAT="0.2")) as daemons:
        daemons.start(2, 1, 1, "--http", "127.0.0.1:0")
        job = {
            "GRADSUM_COORDINATOR": daemons.address,
            "GRADSUM_JOB": "ann",
            "GRADSUM_TRANSPORT": transport,
            "GRADSUM_CONDENSE": "false",
            "WORLD_SIZE": "2",
        }
        workers = [daemons.spawn([sys.executable, str(WORKER)], RANK=rank, **job) for rank in "01"]
        sent = 10 * (MIB + RATES) + WEIGHTS
        traffic = {"worker 0": sent, "worker 1": sent, "server 0": 2 * sent}
        expected = {
            "gradsum_steps_total": {"worker 0": 10, "worker 1": 10},
            "gradsum_sent_bytes_total": traffic,
            "gradsum_received_bytes_total": traffic,
            "gradsum_member_up": dict.fromkeys(traffic, 1),
        }

        def read_metrics():
            return {name: scrape(daemons, name) for name in expected}

        until(lambda: read_metrics() == expected, START, lambda: f"right values: {read_metrics()}")
        figures = {"job": "ann", "state": "running", "tensors": 3, "bytes": MIB + RATES + WEIGHTS}
        status = query(daemons, "status")
        assert status.items() >= figures.items()
        assert [member["step"] for member in status["members"]] == [10, 10]
        top = query(daemons, "top", "--once", "--interval", "0.1")
        assert top.items() >= (figures | {"step": 10, "workers_expected": 2}).items()
        assert read_metrics() == expected

        (tmp_path / "end").touch()
        assert [worker.wait() for worker in workers] == [0, 0]
        (finished,) = query(daemons, "status")["service"]["finished"]
        assert finished.items() >= {"job": "ann", "state": "done", "workers": 2, "step": 10}.items()
