"""Table servers without sockets, and a model with its single-process reference.

The real engines and clients run. Messages of different connections are delivered in a seeded random
order, and ranks are threads.
"""

import collections
import itertools
import random
import threading
import time

import torch
from torch import nn

from gradsum.proto.control import TableServerReport
from gradsum.proto.tables import REPLIES, REQUESTS, Ping, Pong, Rejected
from gradsum.server.tables.engine import TableEngine
from gradsum.worker.embeddings.job import JobTables
from gradsum.worker.embeddings.module import Embedding, EmbeddingBag
from gradsum.worker.network.table_connections import Received
from tests.worker.naive import NaiveCluster

ROWS, DIM = 300, 4
OPTIMIZERS = {
    "sgd": torch.optim.SGD,
    "adagrad": torch.optim.Adagrad,
    "sparse_adam": torch.optim.SparseAdam,
}


class Wire:
    """A connection, which delivers in order until it is cut."""

    def __init__(self, server, peer):
        self.server, self.peer = server, peer
        self.up, self.down = collections.deque(), collections.deque()


class World:
    """The servers and all connections. It stands in for each rank's TableNetwork."""

    def __init__(self, servers, seed=0, memory=1 << 30):
        self.random, self.lock, self.memory = random.Random(seed), threading.RLock(), memory
        self.engines, self.wires, self.frozen = {}, {}, set()
        self.names, self.numbers = itertools.count(), itertools.count()
        self.before_delivery = lambda message: None
        for _ in range(servers):
            self.start()

    def start(self):
        with self.lock:
            self.engines[f"s{next(self.names)}"] = TableEngine(self.memory)

    def kill(self, server):
        with self.lock:
            del self.engines[server]
            for wire in [each for each in self.wires.values() if each.server == server]:
                self.cut(wire)

    def drain(self, server):
        """Signal a server, which exits once it holds no table."""
        with self.lock:
            if server in self.engines:
                self.engines[server].drain()
                self._flush(self.engines[server])

    def cut(self, wire):
        """Lose the undelivered requests, and any number of the latest replies."""
        with self.lock:
            if self.wires.pop(wire.peer, None):
                for _ in range(self.random.randint(0, len(wire.down))):
                    wire.down.pop()
                wire.down.append((Rejected(0, "PeerLost", "its connection has closed", ""), None))
                if engine := self.engines.get(wire.server):
                    engine.disconnect(wire.peer)
                    self._flush(engine)

    def deliver(self):
        wires = [w for w in self.wires.values() if w.up and w.server not in self.frozen]
        if wires:
            wire = self.random.choice(wires)
            self.before_delivery(wire.up[0][0])
            if wire.peer in self.wires:
                engine, (message, body) = self.engines[wire.server], wire.up.popleft()
                engine.handle(wire.peer, REQUESTS.decode(REQUESTS.encode(message)), body)
                while engine.initialize_next():
                    pass
                self._flush(engine)
        return bool(wires)

    def _flush(self, engine):
        for peer, message, body in engine.outbox:
            if peer in self.wires:
                self.wires[peer].down.append((REPLIES.decode(REPLIES.encode(message)), body))
        engine.outbox.clear()

    def list_servers(self):
        with self.lock:
            for name, engine in list(self.engines.items()):
                if engine.is_draining and not engine.list_tables():
                    self.kill(name)
            return [
                TableServerReport(
                    name,
                    f"{name}:1",
                    name,
                    1,
                    e.memory,
                    e.used,
                    0 if e.is_draining else 1 << 40,
                    {},
                    {},
                )
                for name, e in self.engines.items()
            ]

    poll_servers = list_servers

    def open_connections(self):
        return Connections(self)

    def close(self):
        pass

    def run(self, ranks, work, **settings):
        """Return the result of ``work(client)`` on each rank."""

        def main(client):
            tables = client.features.keep(JobTables(self))
            try:
                result = work(client)
                tables.close()
                return result
            finally:
                tables.abort()

        return NaiveCluster(ranks, **settings).run(main)


class Connections:
    def __init__(self, world):
        self.world, self.wires = world, {}

    def connect(self, server):
        with self.world.lock:
            wire = self.wires[server.id] = Wire(server.id, b"%d" % next(self.world.numbers))
            self.world.wires[wire.peer] = wire
            if server.id not in self.world.engines:
                self.world.cut(wire)

    def send(self, server, message, body=None):
        with self.world.lock:
            wire = self.wires.get(server)
            if wire and not isinstance(message, Ping):
                wire.up.append((message, body and memoryview(bytes(body))))
            elif wire and wire.peer in self.world.wires and server not in self.world.frozen:
                missing = self.world.engines[server].list_missing(wire.peer)
                wire.down.append((Pong(tuple(missing)), None))

    def receive(self, timeout):
        with self.world.lock:
            is_busy = self.world.deliver()
            if ready := [wire for wire in self.wires.values() if wire.down]:
                wire = self.world.random.choice(ready)
                return [Received(wire.server, *wire.down.popleft())]
        time.sleep(0 if is_busy else 1e-4)
        return []

    def disconnect(self, server):
        if wire := self.wires.pop(server, None):
            self.world.cut(wire)

    def close(self):
        for server in list(self.wires):
            self.disconnect(server)


class Model(nn.Module):
    """A table, used twice in each pass, and a dense layer."""

    def __init__(self, table):
        super().__init__()
        self.table, self.head = table, nn.Linear(DIM, 1, dtype=torch.float64)
        self.head.weight.data.copy_(torch.linspace(-1, 1, DIM))
        self.head.bias.data.zero_()

    def forward(self, ids):
        features = self.table(ids) + 0.5 * self.table(ids.flip(-1) // 2)
        return (self.head(features) - 1).square().sum() / 8


def make_table(client, bag=False, name="items", rows=ROWS, **options):
    options = {
        "dtype": torch.float64,
        "partitions": len(client.features.find(JobTables).network.engines),
    } | options
    return (EmbeddingBag if bag else Embedding)(client, name, rows, DIM, **options)


def make_plain(weight, bag=False, sparse=True, **options):
    kind = nn.EmbeddingBag if bag else nn.Embedding
    return kind.from_pretrained(weight.clone(), freeze=False, sparse=sparse, **options)


def draw_ids(rank, step, rows=ROWS):
    """Return skewed ids with duplicates. Some batches are empty."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    size = 0 if (step + rank) % 5 == 4 else 4
    return (torch.rand(size, 3, generator=generator) ** 3 * rows).long()


def train_plain(weight, ranks, steps, optimizer="sgd", lr=0.1, **options):
    """Return the state dict after training one process on all ranks' batches."""
    model = Model(make_plain(weight, **options))
    optimizers = [
        OPTIMIZERS[optimizer](list(model.table.parameters()), lr=lr),
        torch.optim.SGD(model.head.parameters(), lr=0.01),
    ]
    for step in range(steps):
        model.zero_grad()
        (sum(model(draw_ids(rank, step)) for rank in range(ranks)) / ranks).backward()
        for each in optimizers:
            each.step()
    return dict(model.state_dict())
