"""Which optimizer steps are training steps of their own."""

import gc

import pytest
import torch

from gradsum.system.progress_file import Totals
from gradsum.worker.steps.optimizer_keys import OptimizerKeys, has_optimizer
from gradsum.worker.steps.tally import MARK, StepTally


@pytest.mark.parametrize(
    ("order", "steps"),
    [
        ("AAAA BBBB CCCC DDDD EEEE", 20),  # folds
        ("A BBB C DD E", 8),
        ("A B C D E", 5),
        ("AAA BBB AAA BBB", 12),  # a population
        ("DG DG DG", 3),
        ("DDDG DDDG DDDG", 9),
        ("GDDD GDDD GDDD", 9),
        ("DD DG DG DG", 5),
        ("DG DG DG EH EH EH", 6),  # two GANs
        ("DG DG EH EH DG DG", 6),
        ("DG DG D DG G DG", 6),  # GradScaler skips some
        ("G DG DG", 3),
        ("Abc", 1),
        ("Abc Abc Def Def", 4),
        ("A. A. B. C. C.", 5),
        ("... A. ... A.", 8),
    ],
)
def test_only_optimizers_that_take_turns_share_a_step(order, steps):
    """A capital follows a sum, a small letter follows none, and a dot is ``mark_step()``."""
    tally, sums, counts = StepTally(), 0, []
    for letter in order.replace(" ", ""):
        sums += not letter.islower()
        tally.add_step(MARK if letter == "." else letter, sums)
        counts.append(tally.steps)
    tally.end_round()
    assert tally.steps == steps
    assert counts == sorted(counts) and counts[-1] <= steps


def test_a_key_lasts_as_long_as_its_model():
    keys, model = OptimizerKeys(), torch.nn.Linear(2, 2)
    key = keys.find_key(torch.optim.SGD(model.parameters()))
    gc.collect()
    assert not key.is_gone and keys.find_key(torch.optim.SGD(model.parameters())) is key
    torch.utils.swap_tensors(model.weight, torch.nn.Parameter(torch.ones(2, 2)))
    del model
    gc.collect()
    assert key.is_gone
    found = {keys.find_key(torch.optim.SGD([torch.ones(1, requires_grad=True)])) for _ in range(20)}
    assert len(found - {key}) == 20


def test_an_optimizer_is_noticed_before_its_first_step():
    class Base(torch.optim.Optimizer):
        pass

    class Derived(Base):
        pass

    assert not has_optimizer(Base)
    optimizer = Derived([torch.ones(1)], {})
    assert has_optimizer(Base)
    del optimizer
    gc.collect()
    assert not has_optimizer(Base)


def test_totals_continue_over_a_job_without_steps():
    idle, first = Totals(0, 0.0, 0.0, 1, 1), Totals(3, 5.0, 7.0, 10, 20)
    assert idle.add(first).add(idle).add(Totals(2, 9.0, 11.0, 0, 0)) == Totals(5, 5.0, 11.0, 12, 22)
    sharded = first._replace(carried=8, shards_plain=4, shards_sent=1, cached=3, shards_waited=1.5)
    sharded = sharded._replace(sealed=5)
    assert sharded.add(sharded).add(idle)[5:] == (16, 8, 2, 3, 3.0, 0.0, 10)


def test_an_optimizer_whose_first_parameter_is_still_lazy_has_a_key():
    keys, optimizer = OptimizerKeys(), torch.optim.SGD(torch.nn.LazyLinear(2).parameters(), 0.1)
    assert keys.find_key(optimizer) is keys.find_key(optimizer)
