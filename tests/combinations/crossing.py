"""``cross_barrier`` with ``nonblocking`` under every practice, in the order of calls on GPUs."""

import os
from unittest import mock

from gradsum.worker.data_parallel.hierarchical.two_level_sums import TwoLevelSums
from tests.combinations import worker
from tests.combinations.cases import TOPOLOGIES, Case
from tests.combinations.practices import SCRIPTS
from tests.e2e.scenarios.grouped import as_on_gpus
from tests.e2e.stage import Scenario

CASES = [
    Case("cross_barrier", compression, practice, "group")
    for compression in ("none", "bf16", "int8", "onebit+ef")
    for practice, script in SCRIPTS.items()
    if not script.elastic  # that is refused, as without the setting
]
QUICK = [case for case in CASES if case.compression == "none" and "+" in case.practice]


class Worker(worker.Worker):
    meets_in_process_group = False


def run_case(stage):
    postponed = []

    def collect(sums, original=TwoLevelSums.collect, **options):
        postponed.append(sums.postpones)
        original(sums, **options)

    with (
        mock.patch.dict(os.environ, GRADSUM_NONBLOCKING="1"),
        mock.patch.object(TwoLevelSums, "collect", collect),
        as_on_gpus(),
    ):
        stage.again()
        return worker.run_case(stage, Worker) | {"postponed": postponed}


def make_scenario(case):
    ranks, _, service = TOPOLOGIES[case.topology]
    name = f"crossing-{case.id}"
    return Scenario(name, run_case, ranks, service, limit=30.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
