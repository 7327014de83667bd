"""Planted bugs in the handling of condensed payloads; see mutants.py."""

from __future__ import annotations

from dataclasses import replace

from gradsum.proto import condensing
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.scheduler.transfer.savings import Savings
from gradsum.server.reduce import adder
from gradsum.worker.protocol.receiver import Receiver
from tests.sim.mutants import Mutant, Patch
from tests.sim.oracle import is_condensed


def _share_bodies(patch: Patch, identify) -> None:
    """Make a server send one body for all frames for which ``identify(frame, level)`` is equal."""
    real = Savings.condense_sum

    def condense_sum(self, frame, level):
        bodies = vars(self).setdefault("bodies", {})
        entry = bodies.setdefault(identify(frame, level), real(self, frame, level))
        self.sums.clear()
        return entry

    patch.setattr(Savings, "condense_sum", condense_sum)


def s3_the_condensed_form_of_an_older_sum_is_sent(patch: Patch) -> None:
    def identify(frame, level):
        return frame.header.epoch, frame.header.key, frame.header.slice, level

    _share_bodies(patch, identify)


def s4_all_readers_get_the_level_of_the_first(patch: Patch) -> None:
    _share_bodies(patch, lambda frame, level: id(frame.payload))


def s1_a_push_has_bit_planes_at_every_level(patch: Patch) -> None:
    def condense(payload, encoding, ranks, level, is_shared=False):
        level = level if is_shared else condensing.EVERYTHING  # only sums are shared
        return condensing.condense(payload, encoding, ranks, level, is_shared=is_shared)

    patch.setattr("gradsum.scheduler.transfer.savings.condense", condense)


def s2_rows_of_zeros_are_not_written_to_the_accumulator(patch: Patch) -> None:
    """They keep what its memory held before."""
    real = adder.Adder.start

    def start(self, wire, payload, *args, **options):
        if is_condensed(payload):
            out = memoryview(payload)
            for at in range(0, len(out), condensing.ROW):
                if out[at : at + condensing.ROW] == bytes(condensing.ROW):
                    out[at : at + condensing.ROW] = b"\x40" * condensing.ROW
        return real(self, wire, payload, *args, **options)

    patch.setattr(adder.Adder, "start", start)


def e5_a_condensed_sum_is_not_kept(patch: Patch) -> None:
    """It is expanded straight into the gradient, and nothing is left for a new server."""
    real = Receiver.finish

    def finish(self, round_, now):
        real(self, round_, now)
        for flight in round_.flights:
            if flight.sum is not None and is_condensed(flight.sum[1]):
                flight.sum = None

    patch.setattr(Receiver, "finish", finish)


def f1_credit_returns_only_the_condensed_bytes(patch: Patch) -> None:
    real = Links.receive

    def receive(self, frame, now):
        header = frame.header._replace(length=frame.header.length - frame.saved)
        real(self, replace(frame, header=header), now)

    patch.setattr(Links, "receive", receive)


CONDENSING: dict[str, Mutant] = {
    name: value
    for name, value in list(globals().items())
    if callable(value) and name[1:2].isdigit()
}
