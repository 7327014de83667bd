"""A simulated worker: computes by the profile, pushes ready gradients, and waits for sums.

The forward pass of a layer waits for the sums of its own parameters; with a barrier the first layer
waits for all. A layer's gradients can be sent when its backward pass ends, a shared buffer when the
last of its tensors is ready.
"""

from __future__ import annotations

from gradsum.scheduler.estimator.client import Client
from gradsum.scheduler.estimator.clock import Clock
from gradsum.scheduler.estimator.frame_work import Hands
from gradsum.scheduler.estimator.job import Job, Piece
from gradsum.scheduler.estimator.network import Machine, Network


class Replica:
    """begins: virtual start times of the steps; waited: seconds in which it computed nothing."""

    def __init__(
        self,
        rank: int,
        clock: Clock,
        network: Network,
        machine: Machine,
        job: Job,
        hands: Hands,
        workers: int = 1,
    ) -> None:
        """workers: how many of the machine this one stands for."""
        self.client = Client(
            rank, clock, network, machine, job, hands, self._received, workers=workers
        )
        self.begins: list[float] = []
        self.waited = 0.0
        self._clock = clock
        self._job = job
        self._version = 0
        self._missing: dict[int, int] = {}  # by unit: slices whose sums have not arrived
        self._owed = [0] * len(job.profile.layers)  # by layer: units whose sums have not arrived
        self._unready: dict[int, int] = {}  # by unit: layers whose backward pass is to come
        self._layer = 0
        self._stopped: float | None = None

    def begin(self) -> None:
        """Begin a step."""
        self.begins.append(self._clock.now)
        self._version += 1
        self._unready = {key: len(layers) for key, layers in self._job.layers_of.items()}
        self._layer = 0
        self._forward()

    def _forward(self) -> None:
        """Run the next layer's forward pass, if its parameters have arrived."""
        layers = self._job.profile.layers
        if self._layer == len(layers):
            self._layer -= 1
            self._backward()
            return
        first = self._job.barrier and not self._layer
        if any(self._owed) if first else self._owed[self._layer]:
            if self._stopped is None:
                self._stopped = self._clock.now
            return
        if self._stopped is not None:
            self.waited += self._clock.now - self._stopped
            self._stopped = None
        self._layer += 1
        self._clock.at(self._clock.now + layers[self._layer - 1].forward, self._forward)

    def _backward(self) -> None:
        after = self._job.profile.layers[self._layer].backward
        self._clock.at(self._clock.now + after, self._ready)

    def _ready(self) -> None:
        """A layer's gradients are complete."""
        for key in self._job.units_of[self._layer]:
            self._owed[self._layer] += 1
            self._unready[key] -= 1
            if not self._unready[key]:
                self._submit(key)
        self.client.outlet.hands.pump()
        self._layer -= 1
        if self._layer < 0:
            self.begin()
        else:
            self._backward()

    def _submit(self, key: int) -> None:
        unit = self._job.units[key]
        self._missing[key] = len(unit.slices)
        for each in unit.slices:
            self.client.push(Piece(key, each, self._version))

    def _received(self, piece: Piece) -> None:
        """The sum of a slice is here."""
        self._missing[piece.unit] -= 1
        if not self._missing[piece.unit]:
            for layer in self._job.layers_of[piece.unit]:
                self._owed[layer] -= 1
            if self._stopped is not None:
                self._forward()
