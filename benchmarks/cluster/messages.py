"""What the processes of a job send to the coordinator while they train Llama 3 8B in bfloat16."""

from __future__ import annotations

from collections import Counter
from functools import cache
from typing import Any, Final

from gradsum.proto.control import Fingerprints, Register
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.scheduler.plan.table import TensorSpec

GPUS: Final = 8  # of a machine, which has as many servers and relay shards
LAYERS: Final = 32
LINK_RATE: Final = 1.2e9  # bytes/s

_WIDTH: Final = 4096
_CHUNK: Final = 8 << 20  # elements of a staging segment
_BUCKET: Final = 25 << 19  # elements from which DDP closes a bucket
_NAMES_PER_SIZE: Final = 4
_LAYER_ROWS: Final = {
    "self_attn.q_proj": 4096,
    "self_attn.k_proj": 1024,
    "self_attn.v_proj": 1024,
    "self_attn.o_proj": 4096,
    "mlp.gate_proj": 14336,
    "mlp.up_proj": 14336,
    "mlp.down_proj": 14336,
    "input_layernorm": 1,
    "post_attention_layernorm": 1,
}

_COMMON: Final = {
    **dict.fromkeys(("uplink", "capacity", "burst"), LINK_RATE),
    **{"trip": 0.0005, "credit": 34_000_000, "in_flight": 1_500_000, "ratio": 0.7, "work": 7e-5},
    **{"tcp": (4 << 20, 32 << 20, True), "load": 0.3, "memory": 400 << 20},
}
_SENDER_TOTALS: Final = "pushed pushed_plain pulled pulled_plain sending_bytes pushes"
_SENDER_ZEROS: Final = "pushed_shared pulled_shared resends pulls ignored"
_SERVER_TOTALS: Final = "bytes_in bytes_in_plain bytes_out bytes_out_plain pushes sums"
_SERVER_ZEROS: Final = (
    "bytes_in_shared bytes_out_shared duplicates parked stale rejected unmapped corrupt rounds"
)


def list_parameters(layers: int) -> dict[str, int]:
    """Return the number of elements of each parameter."""
    rows = {"model.embed_tokens": 128_256}
    for layer in range(layers):
        rows |= {f"model.layers.{layer}.{name}": count for name, count in _LAYER_ROWS.items()}
    rows |= {"model.norm": 1, "lm_head": 128_256}
    return {f"{name}.weight": count * _WIDTH for name, count in rows.items()}


def _list_chunks(name: str, size: int, gpu: int, machines: int) -> tuple[TensorSpec, ...]:
    """Return the tensors in which a GPU sends its shard of a sum."""
    ranks = tuple(range(gpu, machines * GPUS, GPUS))
    policy, shard = Policy(route=make_shard_route(gpu, GPUS), ranks=ranks), size // GPUS
    lengths = [min(_CHUNK, shard - start) for start in range(0, shard, _CHUNK)]
    return tuple(
        TensorSpec(f"{name}/{gpu}#{index}", "bfloat16", "bfloat16", (length,), policy)
        for index, length in enumerate(lengths)
    )


@cache
def declare_buckets(layers: int, gpu: int, machines: int) -> tuple[Register, ...]:
    """Return the requests of stock DDP in its first five steps. The first step has one bucket."""
    sizes, buckets = list(list_parameters(layers).values()), [0]
    for size in reversed(sizes):
        if buckets[-1] >= _BUCKET:
            buckets.append(0)
        buckets[-1] += size
    pool = f"group0/{gpu}+{machines}", 2 * sum(sizes) // GPUS
    calls, requests = Counter[int](), []
    for size in (sum(sizes), *buckets * _NAMES_PER_SIZE):
        calls[size] += 1
        if calls[size] <= _NAMES_PER_SIZE:
            name = f"group0/bfloat16x{size}.{calls[size] % _NAMES_PER_SIZE}"
            requests.append(Register(0, "", _list_chunks(name, size, gpu, machines), True, pool))
    return (requests[0], *requests)  # the memory is reserved by a request of its own


@cache
def declare_units(layers: int, gpu: int | None, machines: int) -> tuple[Register, ...]:
    """Return the request of an elastic node's DDP. Without ``gpu``, relays sum whole tensors."""
    parameters = list_parameters(layers)
    units = {f"ddp0/{name}": size for name, size in parameters.items() if size > _WIDTH}
    units["ddp0/norms"] = sum(parameters.values()) - sum(units.values())
    specs: list[TensorSpec] = []
    for name, size in units.items():
        if gpu is None:
            specs.append(TensorSpec(name, "bfloat16", "bfloat16", (size,), Policy()))
        else:
            specs += _list_chunks(name, size, gpu, machines)
    return (Register(0, "", tuple(specs)),)


def describe_weights(layers: int) -> Fingerprints:
    """Return the report by which the coordinator compares the replicas."""
    parameters = tuple(
        (name, f"cuda torch.bfloat16 [{size // _WIDTH}, {_WIDTH}] #1", (1 << 62) + index, 0)
        for index, (name, size) in enumerate(list_parameters(layers).items())
    )
    return Fingerprints("ddp0 2", "ddp0", 1, False, parameters)


@cache
def describe_counters(
    role: str, step: int, seconds: float, servers: tuple[int, ...]
) -> dict[str, Any]:
    """Return the counters of a heartbeat after ``step`` steps, which have taken ``seconds``."""
    nbytes = int(seconds * LINK_RATE / GPUS / 2)
    counters: dict[str, Any] = {**_COMMON, "busy_seconds": seconds / 4}
    if role != "server":
        counters |= dict.fromkeys(_SENDER_TOTALS.split(), nbytes)
        counters |= dict.fromkeys(_SENDER_ZEROS.split(), 0)
        counters |= {"sending_seconds": seconds / 2, "tcp_connections": len(servers)}
        counters["links"] = {str(server): "tcp" for server in servers}
    if role == "worker":
        counters |= {"passed": (step, seconds), "trained": (step, seconds), "bypassed": False}
        return counters | {"waited": seconds / 4, "deferred": 0.0}
    counters |= dict.fromkeys(_SERVER_TOTALS.split(), nbytes)
    return counters | dict.fromkeys(_SERVER_ZEROS.split(), 0) | {"awaited": {}}
