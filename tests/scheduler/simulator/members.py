"""The simulated workers, relays and servers of a job.

One client may represent several identical workers of a machine: its slices load the links once per
worker, while each worker has its own thread. A simulated server machine may represent a different
number of machines, and carries a slice once per worker for each of them (see cluster.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from gradsum.proto import peer
from gradsum.scheduler.transfer.reminders import Reminders
from tests.scheduler.simulator.clock import VirtualClock
from tests.scheduler.simulator.job import SimulatedJob, SliceVersion
from tests.scheduler.simulator.network import Network, SimulatedMachine
from tests.scheduler.simulator.port import Port, Route
from tests.scheduler.simulator.threads import SimulatedThread


class SimulatedClient:
    """Pushes the slices of a simulated worker or relay to the servers and receives their sums."""

    def __init__(
        self,
        rank: int,
        clock: VirtualClock,
        network: Network,
        machine: SimulatedMachine,
        job: SimulatedJob,
        thread: SimulatedThread,
        received: Callable[[SliceVersion], None],
        workers: int = 1,
    ) -> None:
        """Create a simulated client that sends slices on behalf of ``workers`` identical workers.

        ``received`` is called with each sum.
        """
        self.machine = machine
        self.workers = workers
        self.port = Port(
            rank, clock, network, machine, job, thread, lambda _, it: received(it), is_server=False
        )

    def push(self, piece: SliceVersion) -> None:
        """Queue a gradient slice for the simulated server that sums it."""
        has_choice = len(self.port.links.by_peer) > 1  # a relay takes every slice
        self.port.push(piece.slice.server if has_choice else 0, piece)


class SimulatedServer:
    """A simulated server, which returns a slice's sum once all clients have pushed it.

    It connects to its ``clients``, and sums ``share`` of their bytes.
    """

    def __init__(
        self,
        number: int,
        clock: VirtualClock,
        network: Network,
        machine: SimulatedMachine,
        job: SimulatedJob,
        thread: SimulatedThread,
        clients: Sequence[SimulatedClient],
        share: float = 1.0,
    ) -> None:
        port = Port(number, clock, network, machine, job, thread, self._receive, is_server=True)
        self.port = port
        self._ranks = {client.port.number for client in clients}
        self._pushed: dict[SliceVersion, set[int]] = {}
        self._reminders = Reminders[SliceVersion]()
        for client in clients:
            machines = client.machine.count / machine.count
            copies = client.workers * machines
            port.connect(Route(client.port, copies, client.workers, copies, copies - machines))
            client.port.connect(Route(port, client.workers, copies), share)

    def _receive(self, rank: int, piece: SliceVersion) -> None:
        pushed = self._pushed.setdefault(piece, set())
        pushed.add(rank)
        for waiting in self._reminders.record_push(piece, pushed, rank):
            name = waiting.unit, waiting.slice.number, waiting.version
            for missing in self._ranks - self._pushed[waiting]:
                self.port.links.tell(missing, peer.Open(*name, (missing,)))
        if pushed == self._ranks:
            del self._pushed[piece]
            self._reminders.remove_round(piece)
            self._complete(piece)

    def _complete(self, piece: SliceVersion) -> None:
        """Send the sum of a slice that all simulated clients have pushed."""
        self._answer(piece)

    def _answer(self, piece: SliceVersion) -> None:
        """Queue a summed slice for sending to all simulated clients."""
        for rank in self._ranks:
            self.port.push(rank, piece)


class SimulatedRelay(SimulatedServer):
    """A simulated relay, which sums one machine's gradients and sends one copy to the servers.

    It shares a thread with the machine's server. Local transfers cost only CPU time.
    """

    def __init__(
        self,
        rank: int,
        clock: VirtualClock,
        network: Network,
        machine: SimulatedMachine,
        job: SimulatedJob,
        thread: SimulatedThread,
        workers: SimulatedClient,
    ) -> None:
        """Create the simulated relay of machine ``rank``, sharing the ``thread`` of its server."""
        super().__init__(0, clock, Network(clock, 0.0), workers.machine, job, thread, [workers])
        self.upstream = SimulatedClient(rank, clock, network, machine, job, thread, self._answer)

    def _complete(self, piece: SliceVersion) -> None:
        self.upstream.push(piece)


class SimulatedWorker:
    """A simulated worker, which replays a model profile, pushes gradients and awaits their sums.

    A layer's forward pass waits for its own sums; with a barrier, the first layer waits for all.
    Gradients are sent when their layer's backward pass ends, and a packed buffer when its last
    tensor is ready.

    Attributes:
        begins: The simulated start time of each step.
        waited: Total seconds spent waiting for sums.
    """

    def __init__(
        self,
        rank: int,
        clock: VirtualClock,
        network: Network,
        machine: SimulatedMachine,
        job: SimulatedJob,
        thread: SimulatedThread,
        workers: int = 1,
    ) -> None:
        """Create a simulated worker that represents ``workers`` identical workers of one
        machine.
        """
        self.client = SimulatedClient(
            rank, clock, network, machine, job, thread, self._received, workers=workers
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
        """Start the simulated worker's next training step."""
        self.begins.append(self._clock.now)
        self._version += 1
        self._unready = {key: len(layers) for key, layers in self._job.layers_of.items()}
        self._layer = 0
        self._forward()

    def _forward(self) -> None:
        """Simulate the next layer's forward pass, if the gradient sums that it needs have
        arrived.
        """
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
        """Push the current layer's gradients and continue the simulated backward pass."""
        for key in self._job.units_of[self._layer]:
            self._owed[self._layer] += 1
            self._unready[key] -= 1
            if not self._unready[key]:
                self._submit(key)
        self._layer -= 1
        if self._layer < 0:
            self.begin()
        else:
            self._backward()

    def _submit(self, key: int) -> None:
        unit = self._job.units[key]
        self._missing[key] = len(unit.slices)
        for each in unit.slices:
            self.client.push(SliceVersion(key, each, self._version))

    def _received(self, piece: SliceVersion) -> None:
        """Record a slice's sum, and resume the simulated forward pass if it was waiting for it."""
        self._missing[piece.unit] -= 1
        if not self._missing[piece.unit]:
            for layer in self._job.layers_of[piece.unit]:
                self._owed[layer] -= 1
            if self._stopped is not None:
                self._forward()
