"""Planted bugs in the handling of condensed payloads; see mutants.py."""

from __future__ import annotations

from dataclasses import replace

from gradsum.proto import condensing
from gradsum.scheduler.transfer.links import Links
from gradsum.scheduler.transfer.savings import Savings
from gradsum.server.reduce import adder
from gradsum.worker.protocol.receiver import Receiver
from tests.sim.mutants import Mutant, Patch


def _share_bodies(patch: Patch, identify) -> None:
    """Make a server send one body for all frames for which ``identify(frame, level)`` is equal."""
    real = Savings.condense_frame

    def condense_frame(self, frame, level):
        real(self, frame, level)
        if self._is_server:
            bodies = vars(self).setdefault("bodies", {})
            kept = frame.payload, frame.condensed
            frame.condensed = bodies.setdefault(identify(frame, level), kept)[1]

    patch.setattr(Savings, "condense_frame", condense_frame)


def s3_the_condensed_form_of_an_older_sum_is_sent(patch: Patch) -> None:
    def identify(frame, level):
        return frame.header.epoch, frame.header.key, frame.header.slice, level

    _share_bodies(patch, identify)


def s4_all_readers_get_the_level_of_the_first(patch: Patch) -> None:
    _share_bodies(patch, lambda frame, level: id(frame.payload))


def s1_a_push_has_bit_planes_at_every_level(patch: Patch) -> None:
    real = Savings.condense_frame

    def condense_frame(self, frame, level):
        real(self, frame, level if self._is_server else condensing.EVERYTHING)

    patch.setattr(Savings, "condense_frame", condense_frame)


def s2_rows_of_zeros_are_not_written_to_the_accumulator(patch: Patch) -> None:
    """They keep what its memory held before."""
    real = adder.expand_payload

    def expand_payload(payload, allocate):
        out = real(payload, allocate)
        for at in range(0, len(out), condensing.ROW):
            if out[at : at + condensing.ROW] == bytes(condensing.ROW):
                out[at : at + condensing.ROW] = b"\x40" * condensing.ROW
        return out

    patch.setattr(adder, "expand_payload", expand_payload)


def e5_a_condensed_sum_is_not_kept(patch: Patch) -> None:
    """It is expanded straight into the gradient, and nothing is left for a new server."""
    real = Receiver.finish

    def finish(self, round_, now):
        real(self, round_, now)
        for flight in round_.flights:
            if flight.sum is not None and condensing.is_condensed(flight.sum[1]):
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
