"""The registry of features, and the table of their conflicts."""

import gc
import re

import pytest
import torch

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.features import conflicts
from gradsum.worker.features.components import Component
from gradsum.worker.features.conflicts import CONFLICTS, Conflict, Feature, Scope
from gradsum.worker.features.registry import Registry
from tests.worker.features import table
from tests.worker.naive import NaiveCluster, NaiveSession

NEW = Feature("the new feature")


class Trainer(Component):
    feature = NEW

    def __init__(self, parameter, calls):
        self.parameter, self.calls = parameter, calls

    def holds(self, parameters):
        return id(self.parameter) in parameters

    def finish(self):
        self.calls.append(int(self.parameter))


@pytest.fixture
def client():
    return Client(NaiveSession(NaiveCluster(2), 0))


def test_hooks_run_in_the_order_of_registration_until_removal_or_collection(client):
    calls = []
    first, second, third, fourth = (Trainer(torch.tensor(i), calls) for i in range(4))
    for member in (third, first, second, third):
        client.features.add(member)
    client.features.add(fourth, keep_alive=True)
    client.flush()
    client.features.remove(first)
    del member, second, fourth
    gc.collect()
    client.flush()
    assert calls == [2, 0, 1, 3, 2, 3]


@pytest.mark.parametrize("call", ["select", "remove"])
def test_the_collector_may_free_a_member_at_any_allocation(client, call):
    kept, thresholds = [Trainer(None, []) for _ in range(5)], gc.get_threshold()
    for allocations in range(20):
        features = Registry(client.session)
        gc.collect(0)
        freed = Trainer(None, [])
        freed.calls.append(freed)
        for member in (freed, *kept):
            features.add(member)
        del freed
        drained = [{} for _ in range(100)]  # only a dict that is not recycled starts a collection
        gc.set_threshold(gc.get_count()[0] + allocations)
        try:
            getattr(features, call)(Trainer)
        finally:
            gc.set_threshold(*thresholds)
        del drained
        gc.collect(0)
        assert features.select(Trainer)[-5:] == kept


@pytest.mark.parametrize("scope", [Scope.JOB, Scope.MODEL])
def test_one_row_makes_an_existing_feature_refuse_a_new_one(client, monkeypatch, scope):
    row = Conflict(conflicts.BALANCER, NEW, scope, "omit it")
    monkeypatch.setattr(conflicts, "CONFLICTS", (*CONFLICTS, row))
    held, other = torch.tensor(0), torch.tensor(1)
    conflicts.require_compatible(conflicts.BALANCER, client.features, [held])
    client.features.add(Trainer(held, []), keep_alive=True)
    with pytest.raises(UsageError, match="LossFreeBalancer does not support the new feature"):
        conflicts.require_compatible(conflicts.BALANCER, client.features, [other, held])
    elsewhere = conflicts.find_conflict(conflicts.BALANCER, client.features, [other])
    assert (elsewhere is None) == (scope is Scope.MODEL)


def test_the_source_checks_every_feature_of_the_table_and_refuses_only_its_rows(repository):
    files = [*(repository / "worker").rglob("*.py"), *(repository / "src").rglob("*.py")]
    source = "".join(file.read_text() for file in files)
    names = {value: name for name, value in vars(conflicts).items() if isinstance(value, Feature)}
    rows = {(names[row.feature], names[row.other]): row.scope for row in CONFLICTS}
    assert len(rows) == len(CONFLICTS)
    call = r"(?:require_compatible|find_conflict)\(\s*([A-Z_]+),\s*(\w+)[^,()]*"
    calls = re.findall(call + r"(,(?!\s*\w+=)\s*[\w[(])?", source)
    detected = set(re.findall(r"@(\w+)\.set_detector", source))
    refused = set(re.findall(r"\brefuse\(\s*([A-Z_]+), ([A-Z_]+)", source))
    assert refused <= rows.keys()
    for (feature, other), scope in rows.items():
        is_checked = scope is not Scope.CALL and any(
            (job != "None" or (scope is Scope.MODEL and other in detected))
            and (tensors or scope is Scope.JOB)
            for name, job, tensors in calls
            if name == feature
        )
        assert is_checked or (feature, other) in refused, (feature, other)


def test_the_second_feature_of_every_row_can_be_seen(repository):
    """Otherwise the row would never apply, and the combination would run."""
    files = [*(repository / "worker").rglob("*.py"), *(repository / "src").rglob("*.py")]
    source = "\n".join(file.read_text() for file in files)
    names = {value: name for name, value in vars(conflicts).items() if isinstance(value, Feature)}
    visible = {
        Scope.JOB: {"ELASTIC", "ELASTIC_RANKS", *re.findall(r"enabled\.add\((\w+)", source)},
        Scope.MODEL: set(re.findall(r"@(\w+)\.set_detector", source)),
    }
    for body in re.split(r"^class ", source, flags=re.MULTILINE):
        features = re.findall(r"\bfeature = (?:.* else )?([A-Z_]+)$", body, re.MULTILINE)
        visible[Scope.JOB].update(features)
        if "def holds(" in body or "def describe_use(" in body:
            visible[Scope.MODEL].update(features)
    rows = [row for row in CONFLICTS if row.scope is not Scope.CALL]
    assert [names[row.other] for row in rows if names[row.other] not in visible[row.scope]] == []


def test_the_manual_has_the_current_table():
    assert table.PAGE.read_text("utf-8") == table.render_page(), "run tests.worker.features.table"
