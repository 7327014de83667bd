"""Pushes gradients in buckets that the GPUs of each machine sum first, with ``local=auto``.

Nothing is known about the script, so no rank launches an NCCL call that another might not:

- In the backward pass, a bucket begins only if the ranks of the machine meet for it (meetings.py).
  The others begin when the window closes. So timing decides when a sum begins, but not its value.
- When the window closes, all ranks answer a *roll call*, which is a small sum. It shows whether a
  rank has called ``join()`` (E7) or has an obstacle, and which buckets have a gradient on any rank.
- If all ranks are there and have no obstacle, they begin the remaining buckets and gather.
- Otherwise they drop the shards that have been sent. Each rank sends its buckets whole, through
  the relay, in this window and the later ones. After ``join()`` the ranks start afresh.
- A window that ``zero_grad()`` discards is *abandoned* without any wait, since the other ranks may
  first wait for this one in another call. The rank declares the remaining buckets ABSENT, and
  answers the roll call like one in ``join()``. It reads the result in its next window.
- With ``cross_barrier``, a thread launches the all-gathers. It is an obstacle if
  another communicator has ended the claim that permits this (exchange/sole_use.py).

Buckets begin in one order, so one that completes late would hold back all behind it. They
therefore follow the order in which the ranks have completed their gradients, and gradients that
some ranks lacked come last. The ranks compare that in the windows 1, 2, 4, 8 and so on, or
in the next one that is not discarded.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence, Sized
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from itertools import groupby
from typing import Final

import torch

from gradsum.errors import GradsumError, StallTimeout, UsageError
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.calls.reservations import declare_gradients
from gradsum.worker.compat.autograd import call_after_backward, get_backward_id, get_running_node
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.hierarchical.choice import announce_gpu_sums
from gradsum.worker.data_parallel.hierarchical.ranks import SHARD_UNIT, can_reduce
from gradsum.worker.data_parallel.hierarchical.sum_in_flight import SumInFlight
from gradsum.worker.data_parallel.hierarchical.two_level_sums import (
    TwoLevelSums,
    skip_sum,
    sums_of,
)
from gradsum.worker.data_parallel.hierarchical.unseen_groups import count_job_calls
from gradsum.worker.data_parallel.optimizer.divergence_checks import discard_mismatch
from gradsum.worker.data_parallel.optimizer.gpu_choice import (
    CROSSING,
    FULL_GPU,
    NO_CONNECTION,
    OTHER_CALLS,
    GpuMachine,
    Obstacle,
    has_room,
)
from gradsum.worker.data_parallel.optimizer.machine_buckets import (
    MachineBucket,
    assign_in_order,
)
from gradsum.worker.data_parallel.optimizer.machine_pushes import BucketPushes, reduction_error
from gradsum.worker.data_parallel.optimizer.parameters import GradientRound, Tracked
from gradsum.worker.data_parallel.optimizer.window import WindowEnd
from gradsum.worker.data_parallel.slow_paths import explain_relay
from gradsum.worker.tensors.wire_bytes import spec_of

log = logging.getLogger(__name__)

_JOINED: Final = Obstacle("a rank has called join()", "give all ranks the same number of batches")
_LASTING: Final = (CROSSING, FULL_GPU, OTHER_CALLS, NO_CONNECTION)
_SAME_PLACE: Final = (
    "all ranks must reach step() or synchronize() before any of them waits in a later collective; "
    "if only some call synchronize() there, set GRADSUM_LOCAL=relay for all workers"
)
_ORDER: Final = "order of the gradients"
_CALL_MODULUS: Final = 1 << 20  # keeps the sum of the counts' squares within 64 bits


class _Path(Enum):
    UNKNOWN = auto()  # no bucket begins before the roll call
    GPUS = auto()
    WHOLE = auto()


class GpuPushes(BucketPushes):
    """Pushes the gradients of the parameters that are trainable when the optimizer is wrapped."""

    def __init__(
        self,
        client: Client,
        tracked: Sequence[Tracked],
        overlapping: Sized,
        average: bool,
        compression: CompressionState,
        machine: GpuMachine,
    ) -> None:
        super().__init__(client.session, tracked, overlapping, average, compression)
        self._has_clock = True
        self._client = client
        self._machine = machine
        self._group = ""
        self._sums: TwoLevelSums | None = None
        self._path = _Path.UNKNOWN
        self._obstacle: Obstacle | None = None  # one of _LASTING
        self._pushed: list[int] = []  # the gradients of this window, in their order
        self._watched_pass = -1
        self._is_arranged = False
        self._last_called: int | None = 0  # the last window not abandoned; None after join()
        self._abandoned = 0  # the last abandoned window
        self._unread_roll: Sum | None = None  # of that window
        self._leftovers: list[Sum] = []  # the buckets that were begun in it
        self._is_interrupted = False  # stays true if an error leaves a window half closed
        self._is_needed: list[int] = []  # by bucket: whether any rank has one of its gradients
        self._is_sent: list[int] = []  # by bucket: whether any rank has begun it before the call

    def _in_bucket(self, parameter: torch.Tensor) -> bool:
        # The ranks have not compared the parameters that are added later.
        is_new = not self._group and parameter.requires_grad
        return is_new and can_reduce(parameter, self._machine.device)

    def grow(self, count: int, group: str) -> None:
        if self._group:
            return
        members = [index for index, t in enumerate(self._tracked) if self._in_bucket(t.parameter)]
        members.sort(key=lambda index: -self._tracked[index].key)
        self._group = group
        declare_gradients(self._client, group)
        self._arrange_buckets([members])

    def catch_up(self) -> None:
        self._path = _Path.UNKNOWN
        self._last_called = None
        self._unread_roll = None

    def confirm_sums(self) -> None:
        if self._sums is not None:
            self._sums.confirm_gathers()

    def _find_priority(self, number: int) -> int:
        """Return a bucket's place on the link. A forward pass needs the last bucket first."""
        return len(self._buckets) - number if self.delays else number

    # -- the backward pass ---------------------------------------------------------------------

    def push(self, index: int, version: int) -> None:
        self._require_intact()
        self._pushed.append(index)
        super().push(index, version)

    def _begin_complete(self, version: int) -> None:
        if self._is_closing or self._path is _Path.UNKNOWN:
            return
        self._release_leftovers()
        if self._path is _Path.GPUS and self._watched_pass != get_backward_id():
            self._watched_pass = get_backward_id()
            call_after_backward(partial(self._end_pass, version))
        with suppress(torch.OutOfMemoryError):  # retried after the backward pass has freed memory
            while self._begun < len(self._rounds) and self._rounds[self._begun].complete:
                if self._sums is None or self._path is _Path.WHOLE:
                    self._begin_whole(self._begun)
                elif not self._begin_if_met(self._sums, version):
                    return
                self._begun += 1

    def _begin_if_met(self, sums: TwoLevelSums, version: int) -> bool:
        meetings = self._machine.meetings
        calls = self._count_calls()
        if calls is None:
            meetings.cancel(version)
        if meetings.is_canceled(version):
            return False
        round_ = self._rounds[self._begun]
        flat = round_.pack(sums.allocate_padded)  # after the meeting it would be too late to fail
        if not meetings.attend(version, calls or 0):
            return False
        self._begin_on_gpus(sums, self._begun, flat)
        return True

    @untraced
    def _end_pass(self, version: int) -> None:
        """Release the ranks that wait for a bucket which this one has not completed."""
        if get_running_node() is None:  # otherwise another pass encloses this one
            self._machine.meetings.cancel(version)

    def _count_calls(self) -> int | None:
        """Return the script's NCCL calls so far, or None if equal counts would prove no order."""
        calls = None if self._client.split else count_job_calls(self._session.size)
        return None if calls is None else calls % _CALL_MODULUS

    def _begin_on_gpus(
        self, sums: TwoLevelSums, number: int, flat: torch.Tensor | None = None
    ) -> None:
        priority = self._find_priority(number)
        try:
            self._rounds[number].begin(sums, average=self._average, priority=priority, flat=flat)
        except GradsumError:
            raise
        except Exception as error:
            raise sums.fail(reduction_error(error, self._session.rank)) from error

    def _begin_whole(self, number: int) -> None:
        priority = self._find_priority(number)
        self._rounds[number].begin_whole(
            self._client, self._machine.device, average=self._average, priority=priority
        )

    # -- the end of a window -------------------------------------------------------------------

    def end(self, end: WindowEnd) -> list[GradientRound]:
        self._arrange_first_window(end)
        return super().end(end)

    def drop(self, end: WindowEnd) -> list[GradientRound]:
        self._arrange_first_window(end)
        return super().drop(end)

    def abandon(self, end: WindowEnd) -> None:
        self._release_leftovers()
        self._abandoned = end.version
        if end.version == 1:
            self._start_sum(_ORDER, [0] * (1 + 2 * len(self._positions)))
        bucketed = {self._tracked[index] for index in self._positions}
        self._open_rounds[:] = [each for each in self._open_rounds if each.tracked not in bucketed]
        super().drop(end)

    def _declare_absent(self, end: WindowEnd, *, wanted: bool) -> None:
        self._require_intact()
        self._is_interrupted = True
        self._release_leftovers()
        self._machine.meetings.cancel(end.version)
        if end.version == self._abandoned:
            self._declare_singles_absent(end, wanted=False)
            self._abandon_buckets()
        else:
            self._close_buckets(end, wanted=wanted)
        self._pushed = []
        self._is_interrupted = False

    def _abandon_buckets(self) -> None:
        """Complete the sums that other ranks may have begun, without waiting for anything."""
        # A rank that steps instead must complete all sums that this one has declared ABSENT.
        count = len(self._buckets)
        answer = [0], [0, 0], [0] * len(_LASTING), [1] * count, [1] * count
        self._unread_roll = self._start_sum(self._roll_name, *answer)
        for number in range(self._begun, len(self._buckets)):
            spec = self._buckets[number].spec
            if self._path is _Path.WHOLE:
                skip_sum(self._client, spec, self._find_priority(number))
            elif self._path is _Path.GPUS and self._sums is not None:
                self._sums.skip_sum(spec, self._find_priority(number))
        self._leftovers = [round_.sum for round_ in self._rounds if round_.sum is not None]
        self._renew_rounds()

    def _release_leftovers(self) -> None:
        """Wait for the buckets of an abandoned window, and free them.

        Call this before any meeting of a later window. That meeting erases the record of the
        earlier ones, which a neighbor is known to have read only once it has launched their sums.
        """
        if self._unread_roll is not None:
            self._unread_roll.handle.wait()
            if self._unread_roll.finish()[0]:  # the ranks that have kept the window
                error = discard_mismatch(self._session.rank, self._group, self._abandoned)
                self._session.fail(error)
                raise error
            self._unread_roll = None
        if not self._leftovers:
            return
        if self._sums is not None:
            self._sums.discard()
        for started in self._leftovers:
            if not isinstance(started.handle, SumInFlight):
                started.handle.wait()
                started.finish()  # else a copy to the device could land in freed memory
        self._leftovers = []

    def _close_buckets(self, end: WindowEnd, *, wanted: bool) -> None:
        obstacle = self._call_roll()
        if obstacle is None and self._sums is None:
            self._connect()
            obstacle = self._call_roll()
        if obstacle is not None:
            self._leave_gpus(obstacle)
        elif self._path is _Path.UNKNOWN:
            self._path = _Path.GPUS
            announce_gpu_sums(self._client, self._machine.ranks)
        super()._declare_absent(end, wanted=wanted)
        last = end.version - 1 if self._last_called is None else self._last_called
        self._last_called = end.version
        if end.version > 1 and last.bit_length() < end.version.bit_length():
            self._follow_order(self._pushed)

    def _require_intact(self) -> None:
        if self._is_interrupted:
            raise UsageError(
                f"rank {self._session.rank} cannot sum the gradients of {self._group}, since an "
                "error has interrupted an earlier step() before all of them were sent",
                hint="resume from a checkpoint; to continue after such an error, set "
                "GRADSUM_LOCAL=relay for all workers",
            )

    def _is_skipped(self, number: int) -> bool:
        return not self._is_needed[number]

    def _begin_rest(self) -> None:
        sums = self._sums if self._path is _Path.GPUS else None
        for number in range(self._begun, len(self._rounds)):
            if self._is_skipped(number):
                continue
            if sums is None:
                self._begin_whole(number)
            else:
                self._begin_on_gpus(sums, number)
        if sums is not None:
            sums.collect(last_first=self.delays)

    @property
    def _roll_name(self) -> str:
        return f"step with {len(self._buckets)} buckets"

    def _call_roll(self) -> Obstacle | None:
        """Wait for all ranks that have not called ``join()``, and return the job's obstacle."""
        calls = self._count_calls()
        if calls is None:
            self._obstacle = self._obstacle or OTHER_CALLS
            calls = 0
        if self._sums is None and self._obstacle is None and not self._has_room():
            self._obstacle = FULL_GPU
        if self.delays and self._sums is not None and not self._sums.postpones:
            self._obstacle = self._obstacle or CROSSING
        count = len(self._rounds)
        ranks, sums, objections, self._is_needed, self._is_sent = self._add_up(
            self._roll_name,
            [1],
            [calls, calls * calls],
            [self._obstacle is each for each in _LASTING],
            [bool(round_.gradients) for round_ in self._rounds],
            [number < self._begun for number in range(count)],
        )
        for obstacle, objectors in zip(_LASTING, objections, strict=True):
            if objectors:
                self._obstacle = obstacle
        if ranks[0] < self._session.size:
            return _JOINED
        if sums[0] ** 2 != ranks[0] * sums[1]:  # the counts have a variance
            self._obstacle = OTHER_CALLS
        return self._obstacle

    def _has_room(self) -> bool:
        parameters = [self._tracked[index].parameter for index in self._positions]
        return has_room(parameters, self._machine.device, has_trained=True)

    def _add_up(self, what: str, *rows: Sequence[int]) -> list[list[int]]:
        """Return the sums of some lists over all ranks."""
        started = self._start_sum(what, *rows)
        try:
            started.handle.wait()
        except StallTimeout as error:
            error.hint = _SAME_PLACE
            raise
        return [part.tolist() for part in started.finish().split([len(row) for row in rows])]

    def _start_sum(self, what: str, *rows: Sequence[int]) -> Sum:
        values = torch.tensor([n for row in rows for n in row], dtype=torch.int64, device="cpu")
        (entry,) = self._client.enter([spec_of(f"{self._group}/{what}", values, Policy())])
        entry.is_check = True
        return entry.sum(self._session, values, values, average=False, priority=HIGHEST_PRIORITY)

    def _connect(self) -> None:
        machine = self._machine
        here = machine.ranks.here
        route = make_shard_route(here.index(machine.ranks.rank), len(here))
        try:
            with torch.cuda.device(machine.device):  # restores the script's choice
                self._sums = sums_of(
                    self._client, machine.ranks, machine.device, machine.store, route
                )
        except GradsumError:
            raise
        except RuntimeError as error:
            log.info("rank %d cannot connect NCCL: %s", self._session.rank, error)
            self._obstacle = NO_CONNECTION
            return
        if self.delays:
            self._sums.claim_process()

    def _leave_gpus(self, obstacle: Obstacle) -> None:
        if self._sums is not None and self._path is _Path.GPUS:
            # Other machines may have sent more shards than this one, and wait for their sums.
            for number in range(self._begun, len(self._buckets)):
                if not self._is_sent[number]:
                    continue
                spec = self._buckets[number].spec
                if handle := self._sums.skip_sum(spec, self._find_priority(number)):
                    handle.wait()
            self._sums.discard()
            self._begun = 0
            with suppress(UsageError):  # then each rank sends to the servers
                require_relays(self._client)
        self._path = _Path.WHOLE
        explain_relay(self._client, *obstacle)

    # -- the order of the buckets --------------------------------------------------------------

    def _arrange_first_window(self, end: WindowEnd) -> None:
        """Find the order before the first push, so that a resumed run rounds like the first one."""
        if end.version == 1 and not self._is_arranged:
            self._is_arranged = True
            self._follow_order(end.push)

    def _follow_order(self, pushed: list[int]) -> None:
        """Assign the buckets anew, by the order of each rank's gradients in this window."""
        members = sorted(self._positions, key=lambda index: -self._tracked[index].key)
        own = {index: place for place, index in enumerate(pushed)}
        ranks, users, places = self._add_up(
            _ORDER,
            [1],
            [index in own for index in members],
            [own.get(index, 0) for index in members],
        )
        # A rank in join() would not learn the result, and a discarded window may show no order.
        if ranks[0] < self._session.size or not any(users):
            return
        # Three parts: the gradients of all ranks, those of some, and those of none.
        keys = {
            index: ((count < self._session.size) + (count == 0), place / max(count, 1))
            for index, count, place in zip(members, users, places, strict=True)
        }
        members.sort(key=keys.__getitem__)
        self._arrange_buckets([list(part) for _, part in groupby(members, lambda i: keys[i][0])])

    def _arrange_buckets(self, parts: list[list[int]]) -> None:
        # Shards of this many elements are aligned for NCCL, which saves a copy.
        unit = SHARD_UNIT * len(self._machine.ranks.here)
        buckets: list[MachineBucket] = []
        for part in parts:
            members = [(index, self._tracked[index]) for index in part]
            buckets += assign_in_order(members, self._group, len(buckets), unit)
        self._buckets = []
        self._rounds = []
        self._add_buckets(buckets)
