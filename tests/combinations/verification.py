"""The backend with ``--verify``, under every practice. It raises no alarm, and changes no bit."""

import os
from unittest import mock

from gradsum.worker.data_parallel.backend.verify.job import Tally
from tests.combinations import comparison, worker

CASES = comparison.CASES
QUICK = comparison.QUICK[:1]


def run_case(stage):
    spy = mock.patch.object(Tally, "add_outcome", autospec=True, side_effect=Tally.add_outcome)
    with spy as add_outcome, mock.patch.dict(os.environ, GRADSUM_VERIFY="1"):
        stage.again()
        result = worker.run_case(stage)
    assert add_outcome.called, "no call was checked"
    return result


def make_scenario(case):
    return comparison.make_scenario(case)._replace(name=f"verify-{case.id}", act=run_case)


run_case.scenarios = [make_scenario(case) for case in CASES]
