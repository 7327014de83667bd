"""The warnings about a loader's length before the loop reach only scripts that misread it."""

import subprocess
import sys

import pytest
from torch.utils.data import DataLoader

import gradsum
from gradsum.worker.data_parallel.elastic.length_use import divides_length
from gradsum.worker.session.global_session import default
from tests.worker.naive import NaiveCluster

DIVIDED = [
    "steps = 3 * len(loader) // gradsum.size()",
    "steps = math.ceil(len(sampler) / (batch * hvd.size()))",
    "n = len(loader)\nw = gradsum.size()\nsteps = epochs * n // w",
    "n, w = len(loader), int(os.environ['WORLD_SIZE'])\nn //= w",
    "self.n = len(loader)\nsteps = self.n / args.world_size",
    "plan(len(loader), b=dist.get_world_size())\ndef plan(a, b): return a // b",
    "def count(): return len(loader)\nsteps = count() // size()",
]
PLAIN = [
    "steps = 3 * len(loader)\nbatch = 64 // gradsum.size()",
    "steps = len(loader) // accumulation\nrate = 0.1 * gradsum.size()",
    "steps = len(loader) // inputs.size(0)",
    "steps = len(loader)\nshare = len(data) // gradsum.size()",
    "schedule = Cosine(optimizer, len(loader))\nmean = schedule.last / gradsum.size()",
    "mean = total / len(loader) / gradsum.size()",
]


@pytest.mark.parametrize("source", DIVIDED + PLAIN)
def test_a_division_by_the_ranks_is_found(source):
    assert divides_length(source, 1) == (source in DIVIDED)


def test_the_source_of_a_command_is_read():
    source = f"from {divides_length.__module__} import *\nranks = 1\n"
    source += "print(is_length_divided(), len('') / ranks)"
    words = [sys.executable, "-c", source, "argument"]
    assert "True" in subprocess.check_output(words, text=True, timeout=300)


def plan_for_all_ranks(loader):
    return len(loader) // gradsum.size()


def plan_for_one_rank(loader):
    return len(loader)


def plan_and_peek(loader):
    length = len(loader)
    next(iter(loader))
    return length


def plan_without_source(loader):
    return eval(compile("len(loader)", "<stdin>", "eval"))


def count_a_pass(loader):
    length = len(loader)
    return sum(1 / length for _ in loader)


def list_a_pass(loader):
    batches = list(loader)
    return len(batches)


@pytest.mark.parametrize(
    ("script", "is_elastic", "result", "warning"),
    [
        (plan_for_all_ranks, True, 2, None),
        (plan_for_all_ranks, False, 4, None),
        (plan_for_one_rank, True, 4, None),
        (plan_for_one_rank, False, 8, "was 8 when the program read it"),
        (plan_and_peek, True, 4, None),
        (plan_without_source, True, 4, None),
        (count_a_pass, True, 2, None),
        (list_a_pass, True, 8, None),
    ],
)
def test_only_a_length_that_has_changed_is_reported(
    script, is_elastic, result, warning, monkeypatch, caplog
):
    client = NaiveCluster(2).run(lambda client: client)[0]
    client.session.elastic = is_elastic
    monkeypatch.setattr(default, "client", client)
    loader = DataLoader(range(32), 4, sampler=gradsum.ElasticSampler(range(32)))
    assert script(loader) == result
    loader.sampler.divide(0, 2)  # as the loop does
    loader.sampler.set_layout(4, None, False)
    assert sum(1 for _ in loader) == 4
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert [warning in text for text in warnings] == ([True] if warning else [])
