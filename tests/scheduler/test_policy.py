"""Policies: who writes, who reads, and the refusal of what is not built."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from gradsum.errors import NotBuilt, UsageError
from gradsum.proto.codec import pack
from gradsum.scheduler.plan.policy import STATE, Policy, validate_policy
from gradsum.scheduler.plan.table import TensorSpec, parse_spec


def test_everybody_writes_and_reads_a_sum() -> None:
    assert all(Policy().writes(rank) and Policy().reads(rank) for rank in range(5))


def test_the_root_writes_a_broadcast_and_the_others_read_it() -> None:
    policy = Policy("broadcast", 2)
    assert [policy.writes(rank) for rank in range(4)] == [False, False, True, False]
    assert [policy.reads(rank) for rank in range(4)] == [True, True, False, True]


def test_a_domain_writes_and_reads_and_nobody_else_does() -> None:
    policy = Policy(ranks=(1, 3))
    assert [policy.writes(rank) for rank in range(5)] == [False, True, False, True, False]
    assert [policy.reads(rank) for rank in range(5)] == [False, True, False, True, False]
    assert policy.domain([3, 0, 1]) == [3, 1]
    assert Policy().domain([3, 0, 1]) == [3, 0, 1]


def test_a_broadcast_stays_in_its_domain() -> None:
    policy = Policy("broadcast", 1, ranks=(1, 3))
    assert [policy.writes(rank) for rank in range(4)] == [False, True, False, False]
    assert [policy.reads(rank) for rank in range(4)] == [False, False, False, True]


@pytest.mark.parametrize(
    "policy",
    [
        Policy(ranks=(3, 1)),
        Policy(ranks=(1, 1)),
        Policy(ranks=(-1, 1)),
        Policy("broadcast", 2, ranks=(1, 3)),
        Policy(op=STATE, root=2, ranks=(1, 3)),
    ],
)
def test_a_domain_that_is_none_is_refused_by_name(policy: Policy) -> None:
    with pytest.raises(UsageError) as raised:
        validate_policy(policy, "layer.weight")
    assert "layer.weight" in raised.value.message
    assert str(policy.ranks) in raised.value.message


@pytest.mark.parametrize(
    "policy",
    [
        Policy(),
        Policy("broadcast", 3),
        Policy(pack="opt7"),
        Policy(ranks=(0, 4)),
        Policy(op=STATE, root=3),
    ],
)
def test_supported_policies_are_accepted(policy: Policy) -> None:
    """Also by the process that receives them, which must read the same policy."""
    validate_policy(policy, "w")
    sent = pack(TensorSpec("w", "float32", "float32", (2,), policy))
    assert parse_spec(msgpack.unpackb(sent, use_list=False)).policy == policy


@pytest.mark.parametrize(
    "change", [{"kind": "gather"}, {"window": 4}, {"slack": 1}, {"op": "max"}, {"route": "peer"}]
)
def test_unsupported_policies_are_refused_by_field_value_and_tensor(change: dict[str, Any]) -> None:
    (field, value), *_ = change.items()
    with pytest.raises(NotBuilt) as raised:
        validate_policy(Policy()._replace(**change), "layer.weight")
    assert f"{field}={value!r}" in raised.value.message
    assert "layer.weight" in raised.value.message
    assert raised.value.tensor == "layer.weight"
    assert f"use {field}=" in str(raised.value)


@pytest.mark.parametrize("policy", [Policy(op=STATE), Policy("broadcast", 0, op=STATE)])
def test_a_running_value_without_a_seed_is_refused(policy: Policy) -> None:
    with pytest.raises(UsageError) as raised:
        validate_policy(policy, "w")
    assert "running value 'w'" in raised.value.message and raised.value.hint
