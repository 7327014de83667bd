"""The backend on three ranks, where DDP divides last, under every practice."""

from tests.combinations import comparison, worker
from tests.combinations.cases import TOPOLOGIES, Case
from tests.combinations.practices import SCRIPTS
from tests.e2e.stage import Scenario

RANKS = 3
CASES = [
    Case("backend", "none", practice, topology)
    for topology in ("direct", "relay")
    for practice, script in SCRIPTS.items()
    if not script.elastic and not script.split  # its experts are made for two or four ranks
    if "bfloat16" not in practice  # such a model keeps DDP's rounding, which the reference lacks
]
QUICK = [case for case in CASES if "+" in case.practice][:1]
CASES += [QUICK[0]._replace(way="attach"), QUICK[0]._replace(compression="int8")]
COMPARED = QUICK[0]._replace(topology="relay")
"""This case also has ``--compare``."""


def run_case(stage):
    return (comparison if stage.name.endswith(COMPARED.id) else worker).run_case(stage)


def make_scenario(case):
    name, service = f"division-{case.id}", TOPOLOGIES[case.topology].service
    return Scenario(name, run_case, RANKS, service, limit=30.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
