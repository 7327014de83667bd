"""Sums in 16 bits on two machines of simulated GPUs, and the reasons for slower paths."""

import re

import pytest

from tests.device.cluster import GRADIENT_BYTES, STAGING_BYTES, run_job

pytestmark = pytest.mark.timeout(1200)

CASTS = {
    "cast_shards-fsdp-bf16": 0.02,
    "cast_shards-fsdp-fp16": 0.003,
    "cast_shards-fsdp-fp32": 1e-5,
}
FORMS = "bf16-hook fp16-wrapper bf16-both bf16-group fp16-no_sync"
FORMS += " bf16-unused fp16-views bf16-static bf16-nested"
HOOKED = [f"hooked_buckets-ddp-{form}" for form in FORMS.split()]
RELAYED = [f"hooked_buckets-ddp-bf16-{form}" for form in ("own", "join", "mixed")]
LARGE = "hooked_large-ddp-hook"


def check_casts(job):
    for case, tolerance in CASTS.items():
        for rank in job.read(case):
            assert not any(rank["differences"].values()), (case, rank)
            assert all(rank["released"].values()) and rank["error"] < tolerance, (case, rank)


def check_reasons(job, *parts):
    """Require one line for each of these reasons, and none for another."""
    lines = re.findall(r"(?:gradients take the relay|sums block the backward pass).*", job.log)
    assert [sum(part in line for line in lines) for part in parts] == [1] * len(parts), lines
    assert len(lines) == len(parts), lines


@pytest.mark.parametrize("gpus", [2, pytest.param(3, marks=pytest.mark.long)])
def test_halves_overlap_and_are_summed_on_the_gpus(tmp_path, gpus):
    cases = [LARGE, *HOOKED, *CASTS, *RELAYED, "slow_models-fsdp"]
    job = run_job(tmp_path / "job", "run", gpus, cases)
    assert job.exit_codes == [0, 0], job.log[-8000:]
    ranks = job.read(LARGE)
    assert 1 <= sum(rank["to_host"] for rank in ranks[:gpus]) / GRADIENT_BYTES <= 1.05
    assert all(0 < rank["held"] <= STAGING_BYTES for rank in ranks)
    for case in HOOKED:
        for rank in job.read(case):
            assert rank["errors"] == [0, 0, 0], case
            assert rank["early"] > 0 and rank["element_bytes"] == 4, case
    for case in RELAYED:
        for rank in job.read(case):
            assert max(rank["errors"]) <= 2**-7 and rank["element_bytes"] < 0.01, case
    check_casts(job)
    reasons = ["waiting_hook", "join()", "share a machine", "FSDP1", "offloads", "use_reentrant"]
    reasons += ["<lambda>"]
    check_reasons(job, *reasons, "uses a gradient", "post_accumulate")


@pytest.mark.long
@pytest.mark.parametrize(
    ("launcher", "form", "reason"),
    [
        ("relay", "hook", "local is relay"),
        ("fixed", "hook", "deterministic"),
    ],
)
def test_hooks_that_keep_the_relay_have_bounded_memory(tmp_path, launcher, form, reason):
    large, small = f"hooked_large-ddp-{form}", f"hooked_buckets-ddp-bf16-{form}"
    job = run_job(tmp_path / "job", launcher, 2, [large, small])
    assert all(0 < rank["held"] <= STAGING_BYTES for rank in job.read(large))
    for rank in job.read(small):
        assert max(rank["errors"]) <= 2**-7 and rank["element_bytes"] == 0
    check_reasons(job, reason)


@pytest.mark.long
def test_cast_shards_overlap_with_attach(tmp_path):
    check_casts(run_job(tmp_path / "job", "attach", 2, CASTS))
