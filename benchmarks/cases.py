"""The benchmark cases.

Fields of a case that select what to run:

- ``place``: ``shm`` (shared memory) and ``loopback`` (TCP) use this host directly, ``links`` uses
  network namespaces with limited link rates.
- ``model``: train the profile of this model (benchmarks/training.py).
- ``program``: run another program of benchmarks/. ``urgent`` measures the delay of an urgent sum
  under load, ``transformer`` the gain of ``cross_barrier``, and ``stock`` torch's own DDP with
  gradsum.
- ``keys``: encrypt all connections. Compare with the same case without it.
- ``each``: workers on each machine. ``relay``: they are summed there first.
- ``delay``: packets take longer (benchmarks/delays.py).
- ``later``: change the links' rate during the run, and continue for as many rounds.

Figures, for which a case can have ``targets``:

- ``share``: shortest possible time of a round at the measured link rate, divided by its time.
- ``ratio``: Gloo's time divided by gradsum's.
- ``optimum``: shortest possible time of a training step, divided by its time.
- ``predicted``: the simulator's time of a step, divided by the measured time.
- ``placement``: 1 minus the largest relative difference between a server's bytes and the formula.
- ``urgent_p99``: 99th percentile of the delay of an urgent sum, in seconds.
- ``as_predicted``: agreement of the measured gain of ``cross_barrier``, or of DiLoCo, with
  the simulated one.
- ``int8``, ``topk``: time of a round in bfloat16, divided by that in the compressed form.
  ``smaller``: bytes pushed in bfloat16, divided by those of ``topk``.
- ``rows``: step time when all embedding rows are sent, divided by that with only the used rows.
- ``wire``: bytes that a machine sends, without the headers of packets, divided by those that the
  compression format requires.
- ``faster``: synchronous step time, divided by that of DiLoCo with ``sync_every=50``.
- ``waits``: fraction of a DiLoCo step with overlap that is spent waiting for the network.
- ``settled``: median seconds of the last steps before and after the links have changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final

from gradsum.scheduler.estimator.profiles import MODELS

COMPUTE: Final = 0.1
"""Simulated computation time per step in the DiLoCo benchmark, in seconds."""

EVERY: Final = 50
"""Local steps between synchronizations in the DiLoCo benchmark."""


@dataclass(frozen=True, slots=True)
class Case:
    """A benchmark configuration.

    ``nbytes`` is the size of one rank's tensors. ``rate`` and ``later`` are link rates in Mbit/s.
    """

    name: str
    place: str
    workers: int
    servers: int
    nbytes: int
    tensors: int = 1
    rate: float = 0.0
    congestion: str = "reno"
    wire: str = "fp32"
    form: str = "tensors"
    gloo: bool = True
    ddp: bool = False
    rounds: int = 20
    targets: Mapping[str, float] = field(default_factory=dict)
    settings: Mapping[str, str] = field(default_factory=dict)
    model: str = ""
    busy: float = 1.0  # communication time divided by computation time
    contender: str = "gradsum"
    barrier: bool = False
    program: str = ""
    later: float = 0.0  # the new rate for links of the ``slowed`` nodes, or of all nodes
    slowed: tuple[str, ...] = ()
    keys: bool = False
    each: int = 1
    relay: bool = False
    delay: float = 0.0  # milliseconds that each link adds in each direction

    @property
    def machines(self) -> int:
        """The number of training machines."""
        return self.workers // self.each

    @property
    def best(self) -> float:
        """The bytes that the busiest link carries in one round, with optimal placement.

        The formula is that of BytePS (Jiang et al., OSDI 2020) for n workers and k CPU servers.
        """
        n, k, wire = self.machines, self.servers, 0.5 if self.wire != "fp32" else 1.0
        copies = 1 if self.relay else self.each
        if n == 1:
            return self.nbytes * wire * copies
        return wire * copies * self.nbytes * 2 * n * (n - 1) / (n * n + k * n - 2 * k)

    def with_settings(self, **settings: str) -> Case:
        """Return a copy with more settings, named like GRADSUM_ variables without the prefix."""
        return replace(self, settings={**self.settings, **settings})


def _links(n: int, k: int, rate: float, congestion: str, **targets: float) -> Case:
    name = f"links-n{n}-k{k}-{rate:g}-{congestion}"
    return Case(
        name, "links", n, k, 32_000_000, rate=rate, congestion=congestion, targets=targets, rounds=6
    )


def _machines(n: int, each: int, k: int, relay: bool, **targets: float) -> Case:
    name = f"machines-{n}x{each}-k{k}-{'relay' if relay else 'flat'}"
    return Case(
        name,
        "links",
        n * each,
        k,
        16_000_000,
        rate=50.0,
        rounds=6,
        each=each,
        relay=relay,
        gloo=relay,
        targets=targets,
    )


_RESNET: Final = 102_228_128  # bytes of ResNet-50's gradients


def _training(
    model: str, busy: float, contender: str = "gradsum", nbytes: int = 32_000_000, **targets: float
) -> Case:
    barrier = contender == "fifo"
    policy = "" if contender == "gradsum" else f"-{contender}"
    torchs = contender in ("ddp", "hook", "backend")
    return Case(
        f"train-{model}-{busy:g}{policy}",
        "links",
        4,
        4,
        nbytes,
        rate=200.0,
        model=model,
        busy=busy,
        contender=contender if torchs else "gradsum",
        barrier=barrier,
        settings={} if torchs else {"SCHEDULE": contender},
        rounds=10,
        targets=targets,
    )


_SHM: Final = Case("shm-100", "shm", 2, 1, 100_000_000, targets={"ratio": 2.0})
_SMALL: Final = Case("shm-small", "shm", 2, 1, 4_096_000, tensors=1000, targets={"ratio": 20.0})

_ALL: Final = (
    _SHM,
    Case(
        "shm-100-gradients",
        "shm",
        2,
        1,
        100_000_000,
        form="gradients",
        targets={"ratio": 3.0},
        settings={"SHARE_GRADIENTS": "1"},
    ),
    Case("shm-25", "shm", 4, 2, 25_000_000, targets={"ratio": 2.0}),
    _SMALL,
    Case("shm-4k", "shm", 2, 1, 4096, rounds=300, targets={"ratio": 1.67}),
    Case("tcp-100", "loopback", 2, 1, 100_000_000, ddp=True, targets={"ratio": 0.70}),
    Case("tcp-25", "loopback", 4, 2, 25_000_000, targets={"ratio": 0.75}),
    Case("tcp-small", "loopback", 2, 1, 4_096_000, tensors=1000, targets={"ratio": 20.0}),
    Case("tcp-4m", "loopback", 2, 1, 4_096_000, rounds=40),
    _links(4, 4, 200, "reno", share=0.96, ratio=1.50),
    _links(4, 4, 500, "reno", share=0.94),
    _links(4, 4, 1000, "reno", ratio=1.2),
    _links(4, 4, 10_000, "reno"),
    *(
        replace(_links(4, 4, rate, "reno"), name=f"keys-n4-k4-{rate}-reno", keys=True)
        for rate in (1000, 10_000)
    ),
    _links(4, 4, 200, "bbr", share=0.88),
    _links(4, 4, 500, "bbr", share=0.86),
    _links(4, 1, 200, "reno", ratio=1.10),
    _links(4, 2, 200, "reno", ratio=1.22),
    _links(4, 0, 200, "reno", ratio=0.98),
    _links(2, 2, 200, "reno"),
    _links(3, 3, 200, "reno"),
    _links(5, 5, 200, "reno"),
    _links(6, 6, 200, "reno"),
    *(
        replace(
            _links(n, n, 200, "reno"),
            name=f"keys-n{n}-k{n}-200-reno",
            gloo=False,
            targets={},
            keys=True,
        )
        for n in (2, 4)
    ),
    _machines(2, 2, 2, False),
    _machines(2, 2, 2, True),
    _machines(2, 4, 2, False),
    _machines(2, 4, 2, True, ratio=1.6),
    _machines(4, 2, 4, True),
    replace(
        _machines(4, 2, 4, True, share=0.93),
        name="machines-4x2-k4-resnet50",
        nbytes=_RESNET,
        rounds=4,
        gloo=False,
    ),
    replace(_links(4, 4, 200, "reno"), name="links-bf16", wire="bf16", gloo=False),
    replace(_links(4, 4, 200, "reno"), name="links-fp16", wire="fp16", gloo=False),
    replace(
        _links(4, 4, 200, "reno"),
        name="links-deterministic",
        gloo=False,
        settings={"DETERMINISTIC": "1"},
    ),
    *(_training(model, busy, optimum=1 / 1.05) for model in MODELS for busy in (0.5, 1.0, 2.0)),
    *(
        _training("vgg16", busy, contender)
        for busy in (1.0, 2.0)
        for contender in ("fifo", "p3", "bytescheduler", "ddp", "hook", "backend")
    ),
    *(_training("vgg16", 0.1, contender, nbytes=4_000_000) for contender in ("gradsum", "fifo")),
    *(
        replace(
            _links(4, k, 500, "reno", placement=0.99),
            name=f"placement-k{k}",
            gloo=False,
            settings={"SLICE_BYTES": "64KiB"},
        )  # from the first round on
        for k in range(5)
    ),
    replace(
        _training("vgg16", 1.0),
        name="tune",
        rate=500.0,
        later=100.0,
        rounds=60,
        targets={},
        settings={"TUNE": "1"},
    ),
    replace(
        _training("vgg16", 1.0), name="unequal", later=100.0, slowed=("c3",), rounds=20, targets={}
    ),
    *(
        Case(f"stock-{place}-{name}", place, 2, 1, nbytes, rounds=rounds, program="stock")
        for place in ("shm", "loopback")
        for name, nbytes, rounds in (("small", 400_000, 60), ("large", 32_000_000, 20))
    ),
    Case(
        "compressed",
        "links",
        4,
        4,
        4_000_000,
        rate=20.0,
        rounds=5,
        program="compressed",
        gloo=False,
        targets={"int8": 1.5, "topk": 4.0, "smaller": 20.0, "wire": 1.02},
    ),
    Case(
        "embedding",
        "links",
        2,
        2,
        12_800_000,
        rate=20.0,
        rounds=6,
        program="embedding",
        gloo=False,
        targets={"rows": 5.0, "wire": 1.03},
    ),
    Case(
        "local-steps",
        "links",
        4,
        4,
        1_000_000,
        rate=20.0,
        rounds=10,
        program="local_steps",
        gloo=False,
        delay=15.0,
        targets={"faster": 5.0, "as_predicted": 0.9, "waits": 0.02},
    ),
    Case(
        "urgent",
        "links",
        4,
        4,
        32_000_000,
        rate=500.0,
        rounds=40,
        program="urgent",
        targets={"urgent_p99": 0.025},
    ),
    Case(
        "transformer",
        "links",
        4,
        4,
        7_315_968,
        rate=200.0,
        rounds=30,
        program="transformer",
        targets={"as_predicted": 0.9},
        settings={"DETERMINISTIC": "1"},
    ),
)

CASES: Final[Mapping[str, Case]] = MappingProxyType({case.name: case for case in _ALL})
