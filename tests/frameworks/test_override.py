"""With --override-backend, unmodified frameworks train through the service as they do over Gloo."""

from pathlib import Path

import torch

from tests.support import forks
from tests.support.unmodified import NOTE, count_sums, launch

WORKER = Path(__file__).with_name("override_worker.py")


def test_five_frameworks_give_the_weights_that_gloo_gives(tmp_path):
    options = ("--standalone", "--nproc-per-node", 2, "--trace", tmp_path, "--override-backend")
    code, out, err = launch(tmp_path, *options, "--", WORKER, **forks.WITH_TRAINER)
    assert code == 0 and NOTE not in err, out + err
    expected, sums = torch.load(tmp_path / "gloo0.pt"), count_sums(tmp_path)
    assert [sums[weights.nbytes] for weights in expected.values()] == [3] * 5
    for rank in range(2):
        weights = torch.load(tmp_path / f"gradsum{rank}.pt")
        torch.testing.assert_close(weights, expected, rtol=0, atol=0)
