"""The backend with ``--compare``, under every practice. Two ranks give equal bits on both paths."""

import os
from unittest import mock

from gradsum.worker.data_parallel.backend.comparison import Comparison
from tests.combinations import worker
from tests.combinations.cases import TOPOLOGIES, Case
from tests.combinations.practices import SCRIPTS
from tests.e2e.stage import Scenario
from tests.support.comparison import shorten_comparison

CASES = [
    Case("backend", "none", practice, topology)
    for topology in ("direct", "relay")
    for practice, script in SCRIPTS.items()
    if not script.elastic
]
QUICK = [case for case in CASES if "+" in case.practice][:2]


def run_case(stage):
    spy = mock.patch.object(Comparison, "__init__", autospec=True, side_effect=Comparison.__init__)
    with spy as create, shorten_comparison(), mock.patch.dict(os.environ, GRADSUM_COMPARE="1"):
        stage.again()
        result = worker.run_case(stage)
    assert create.call_args.args[0].schedule.block, "the path has never changed"
    return result


def make_scenario(case):
    ranks, _, service = TOPOLOGIES[case.topology]
    name = f"compare-{case.id}"
    return Scenario(name, run_case, ranks, service, limit=30.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
