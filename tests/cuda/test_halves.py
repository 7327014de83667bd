"""Sums in 16 bits on two machines, and the reasons for slower paths."""

import re

import pytest

from tests.cuda import jobs, sizes
from tests.cuda.sizes import GRADIENT_BYTES, STAGING_BYTES

CASTS = {
    "halves.cast_shards-bf16": 0.02,
    "halves.cast_shards-fp16": 0.003,
    "halves.cast_shards-fp32": 1e-5,
}
FORMS = "bf16-hook fp16-wrapper bf16-both bf16-group fp16-no_sync"
FORMS += " bf16-unused fp16-views bf16-static bf16-nested"
HOOKED = [f"halves.hooked_buckets-{form}" for form in FORMS.split()]
RELAYED = [f"halves.hooked_buckets-bf16-{form}" for form in ("own", "join", "mixed")]
LARGE = "halves.hooked_large-hook"


@pytest.fixture(scope="module", params=[2, pytest.param(3, marks=pytest.mark.long)])
def job(request, tmp_path_factory):
    cases = [LARGE, *HOOKED, *CASTS, *RELAYED, "halves.slow_models"]
    shape = {"gpus": request.param, "variables": sizes.VARIABLES}
    return jobs.run_job(tmp_path_factory.mktemp("halves"), "gradsum", cases, **shape)


def check_cast(job, case):
    jobs.assert_one_order(job, case)
    for rank in job.read(case):
        assert not any(rank["differences"].values()), rank
        assert all(rank["released"].values()), rank
        assert rank["error"] < CASTS[case]


def check_reasons(job, *parts):
    """Require one line for each of these reasons, and none for another."""
    lines = re.findall(r"INFO.* (?:gradients take the relay|sums block the backward).*", job.log)
    assert [sum(part in line for line in lines) for part in parts] == [1] * len(parts), lines
    assert len(lines) == len(parts), lines


def test_one_compressed_copy_crosses_the_bus_in_bounded_memory(job):
    ranks = job.read(LARGE)
    assert 1 <= sum(rank["to_host"] for rank in ranks[: job.gpus]) / GRADIENT_BYTES <= 1.05
    assert all(0 < rank["held"] <= STAGING_BYTES for rank in ranks)


@pytest.mark.parametrize("case", HOOKED)
def test_the_gpus_sum_compressed_buckets_early_and_in_float32(job, case):
    jobs.assert_one_order(job, case)
    for rank in job.read(case):
        assert rank["errors"] == [0, 0, 0]
        assert rank["early"] > 0
        assert rank["element_bytes"] == 4


@pytest.mark.parametrize("case", RELAYED)
def test_other_hooks_take_the_relay(job, case):
    for rank in job.read(case):
        assert max(rank["errors"]) <= 2**-7
        assert rank["element_bytes"] < 0.01


@pytest.mark.parametrize("case", CASTS)
def test_cast_shards_overlap_and_keep_their_bits(job, case):
    check_cast(job, case)


def test_each_slow_path_is_named_once(job):
    jobs.assert_success(job)
    reasons = ["waiting_hook", "join()", "share a machine", "FSDP1", "offloads", "use_reentrant"]
    check_reasons(job, *reasons, "<lambda>", "uses a gradient", "post_accumulate")


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "reason"), [("--local relay", "local is relay"), ("--deterministic", "deterministic")]
)
def test_hooks_that_keep_the_relay_have_bounded_memory(tmp_path, flags, reason):
    job = jobs.run_job(
        tmp_path, "gradsum", [LARGE, HOOKED[0]], flags=flags, variables=sizes.VARIABLES
    )
    assert all(0 < rank["held"] <= STAGING_BYTES for rank in job.read(LARGE))
    for rank in job.read(HOOKED[0]):
        assert max(rank["errors"]) <= 2**-7 and rank["element_bytes"] == 0
    check_reasons(job, reason)


@pytest.mark.long
def test_cast_shards_overlap_with_attach(tmp_path):
    options = {"flags": "--no-encrypt", "variables": {"TEST_ATTACH": "1"}}
    job = jobs.run_job(tmp_path, "launch", list(CASTS), **options)
    for case in CASTS:
        check_cast(job, case)
