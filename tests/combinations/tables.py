"""The cases of hosted tables: each way and compression, with accumulation, GradScaler and clipping.

The dense layer is frozen, so that compression changes no weight. It still applies to the anchor,
which tells all ranks that one of them has overflowed.
"""

import contextlib
import math
import types
from unittest import mock

import torch
import torch.distributed as dist

import gradsum
from gradsum.errors import UsageError
from tests.combinations.cases import COMPRESSIONS, TOPOLOGIES
from tests.combinations.ways import WAYS
from tests.combinations.worker import MACHINE_ID
from tests.e2e.stage import Scenario
from tests.support.process_groups import process_group
from tests.worker.tables import DIM, ROWS, Model, draw_ids, make_plain

REFUSED = ("local_sgd", "diloco", "slack")
CASES = [
    f"tables-{way}-{compression}-{topology}"
    for way in WAYS
    for topology in TOPOLOGIES
    for compression in (COMPRESSIONS if topology == "direct" and way not in REFUSED else ["none"])
]
QUICK = [
    "tables-attach-topk:0.1+ef-direct",
    "tables-cross_barrier-bf16-direct",
    "tables-diloco-none-direct",
]


def train(script, ranks, no_sync):
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    for step in range(5):
        for part in range(2):
            with contextlib.nullcontext() if part else no_sync():
                for rank in ranks:
                    loss = script.forward(draw_ids(rank, 2 * step + part)) / len(ranks)
                    scaler.scale(loss * (math.inf if (rank, step) == (1, 2) else 1)).backward()
        scaler.unscale_(script.optimizer)
        torch.nn.utils.clip_grad_norm_(script.model.parameters(), 0.5)
        scaler.step(script.optimizer)
        scaler.update()
        script.optimizer.zero_grad()
    assert scaler.get_scale() == 4


def make_script(table):
    model = Model(table)
    model.head.requires_grad_(False)
    return types.SimpleNamespace(
        model=model,
        forward=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        elastic=False,
        bucket_cap_mb=1,
        has_unused_parameters=False,
    )


def run_case(stage):
    _, name, compression, topology = stage.name.split("-")
    script = make_script(gradsum.HostedEmbedding("items", ROWS, DIM, dtype=torch.float64))
    plain = make_script(make_plain(script.model.table.fetch_weight(), sparse=False))
    with contextlib.ExitStack() as stack:
        if topology == "group":
            stack.enter_context(mock.patch(MACHINE_ID, lambda: str(stage.rank // 2)))
        if WAYS[name].backend or topology == "group":
            store = dist.FileStore(str(stage.folder / "store"), stage.size)
            backend = WAYS[name].backend or "gloo"
            stack.enter_context(process_group(backend, store, stage.rank, stage.size))
        try:
            way = WAYS[name](script, compression, stack)
        except UsageError as error:
            stage.meet()
            return {"refusal": str(error)}
        train(script, [stage.rank], way.no_sync)
        assert not script.model.table._gradient._has_warned
        found = script.model.table.fetch_weight()
        stage.meet()
    train(plain, range(stage.size), contextlib.nullcontext)
    torch.testing.assert_close(found, plain.model.table.weight, rtol=0, atol=1e-9)
    return {"refusal": ""}


def make_scenario(case):
    ranks, _, service = TOPOLOGIES[case.rpartition("-")[2]]
    return Scenario(case, run_case, ranks, service, limit=30.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
