"""One rank's side of a case, as a scenario of tests/e2e/runner.py."""

import contextlib
import os
import re
from unittest import mock

import torch
import torch.distributed as dist

import gradsum
from gradsum.errors import UsageError
from tests.combinations.cases import CASES, TOPOLOGIES, Case
from tests.combinations.practices import SCRIPTS
from tests.combinations.ways import WAYS
from tests.e2e.stage import Scenario
from tests.support.process_groups import process_group

MACHINE_ID = "gradsum.worker.data_parallel.hierarchical.ranks.machine"
ALARM = re.compile(
    "same data|learning rates.* differ|optimizer states|not summed|bypass the service"
)


class RefusedAtSetUp(Exception):
    pass


class Worker:
    meets_in_process_group = True  # if the ranks of a machine sum first

    def __init__(self, stage):
        self.stage = stage
        self.case = Case(*stage.name.split("-")[-len(Case._fields) :])
        self.started = 0
        self.weights = []  # of each script that has run to its end

    @contextlib.contextmanager
    def start_script(self):
        """Set up a new model and optimizer, with initial weights that no other script has."""
        case, stage, way = self.case, self.stage, WAYS[self.case.way]
        seed = self.started * stage.size + stage.rank
        self.started += 1
        script = SCRIPTS[case.practice](case.problem, stage.rank, seed)
        with contextlib.ExitStack() as stack:
            try:
                if grouped := case.topology == "group" and not script.elastic:
                    stack.enter_context(mock.patch(MACHINE_ID, lambda: str(stage.rank // 2)))
                meets = grouped and self.meets_in_process_group
                if way.backend or script.needs_process_group or meets:
                    store = dist.FileStore(str(stage.folder / f"store.{self.started}"), stage.size)
                    backend = way.backend or "gloo"
                    stack.enter_context(process_group(backend, store, stage.rank, stage.size))
                script.split_model()
                script.way = way(script, case.compression, stack)
                script.set_up()
            except UsageError as error:
                raise RefusedAtSetUp(str(error)) from error
            yield script
            script.way.flush()
        self.weights.append(script.model.state_dict())


def run_case(stage, kind=Worker):
    worker = kind(stage)
    case = worker.case
    try:
        with mock.patch.dict(os.environ), stage.listening():
            if case.compression != case.effective_compression:  # this way has no argument for it
                os.environ["GRADSUM_COMPRESSION"] = case.compression
                stage.again()
            history = SCRIPTS[case.practice].run(worker)
            gradsum.shutdown()  # sends the last reports
    except RefusedAtSetUp as error:
        stage.meet()
        return {"refusal": str(error)}
    file = stage.folder / f"weights.{stage.rank}"
    torch.save(worker.weights, file)
    alarms = list(filter(ALARM.search, stage.notices))
    return {"history": history, "weights": str(file), "alarms": alarms}


def make_scenario(case):
    ranks, _, service = TOPOLOGIES[case.topology]
    service += " elastic" if SCRIPTS[case.practice].elastic else ""
    return Scenario(case.id, run_case, ranks, service, limit=30.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
