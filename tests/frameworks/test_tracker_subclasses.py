"""A subclass of a tracker runs on all ranks of a node, unless it declares that it need not."""

import pytest
from transformers import ProgressCallback, TrainerCallback
from transformers.integrations import MLflowCallback, TensorBoardCallback

from gradsum.worker.huggingface.trackers import is_reporter, reports_on_node


class Tracker(TensorBoardCallback):
    def __init__(self, **attributes):
        vars(self).update(attributes)


class Quiet(Tracker):
    gradsum_calls_collectives = False


class Inherits(Quiet):
    pass


class Other(TrainerCallback):
    gradsum_calls_collectives = True


@pytest.mark.parametrize(
    ("callback", "reports", "needs_node"),
    [
        (ProgressCallback(), True, False),
        (object.__new__(MLflowCallback), True, False),
        (Tracker(), True, True),
        (Tracker(gradsum_calls_collectives=False), True, False),
        (Inherits(), True, False),
        (Quiet(gradsum_calls_collectives=True), True, True),
        (Other(), False, False),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_class_and_its_declaration_decide_where_a_tracker_runs(callback, reports, needs_node):
    assert is_reporter(callback) == reports
    assert reports_on_node(callback) == needs_node
