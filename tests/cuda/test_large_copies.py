"""A large tensor is copied in portions with torch's own streams, events and allocator."""

from tests.cuda import jobs

CASE = "large_copies.sums_behind_slow_kernels"


def test_portions_keep_the_bits(tmp_path):
    job = jobs.run_job(tmp_path, "gradsum", [CASE], gpus=1)
    for sums in job.read(CASE):
        assert len(sums) == 2
        for is_right, downloads, uploads in sums:
            assert is_right
            assert downloads == 4
            assert uploads > 1
    jobs.assert_success(job)
