"""Ways and topologies with a model that has a sparse embedding and ``sparse_gradients=True``."""

import itertools
from fnmatch import fnmatchcase
from typing import NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.torch
from gradsum.errors import UsageError
from tests.combinations.cases import TOPOLOGIES
from tests.e2e.scenarios import sparse as tables
from tests.e2e.scenarios.ddp import gloo
from tests.e2e.stage import Scenario

OPTIONS = {"optimizer": {}, "cross_barrier": {"cross_barrier": True}, "slack": {"slack": 2}}
WAYS = (*OPTIONS, "attach")
"""The other ways have no such argument."""

REFUSALS = {  # pattern of a case's id: part of the UsageError at set-up
    "cross_barrier-*": "cross_barrier=True",
    "slack-*": "local steps",
    "*-group": "GRADSUM_LOCAL=group",
}


class Case(NamedTuple):
    way: str
    topology: str

    @property
    def id(self):
        return "-".join(self)

    @property
    def refusals(self):
        return [text for pattern, text in REFUSALS.items() if fnmatchcase(self.id, pattern)]


CASES = [Case(way, topology) for topology, way in itertools.product(TOPOLOGIES, WAYS)]


def describe_cell(way):
    if way not in WAYS:
        return "no such option"
    return "refused" if Case(way, "direct").refusals else "yes"


def run_case(stage):
    way = stage.name.split("-")[0]
    model = forward = tables.Tables()
    with gloo(stage):
        try:
            if way == "attach":
                forward = DistributedDataParallel(model)
                gradsum.torch.attach(forward, sparse_gradients=True)
                optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
            else:
                (optimizer,) = tables.wrap(model, **OPTIONS[way])
        except UsageError as error:
            stage.meet()
            return {"refusal": str(error)}
        for step in range(4):
            optimizer.zero_grad()
            forward(stage.rank, step, 0, False).backward()
            optimizer.step()
            assert model.words.weight.grad.is_sparse
    alone = tables.train_alone(tables.everybody(stage), torch.optim.SGD, range(4), idle=False)
    tables.compare(stage, model, alone)
    return {"refusal": ""}


def make_scenario(case):
    ranks, _, service = TOPOLOGIES[case.topology]
    return Scenario(case.id, run_case, ranks, service, limit=30.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
