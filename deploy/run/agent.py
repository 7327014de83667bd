"""Runs torchrun in this process, and calls back between each rendezvous and the workers' start.

torchrun has no hook there. So its public function that creates the rendezvous handler is wrapped,
only in the launcher's process.
"""

from __future__ import annotations

import argparse
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Protocol

from _gradsum_autoload import NODE_VARIABLE, STORE_PORT_VARIABLE
from gradsum.deploy.run.busy_workers import wait_for_busy_workers
from gradsum.deploy.run.early_end import EndWatch
from gradsum.deploy.run.keeper import Keeper
from gradsum.deploy.run.machines import Round
from gradsum.deploy.run.restarts import announce_restarts
from gradsum.deploy.run.termination import Termination
from gradsum.deploy.service.host_messages import Meeting
from gradsum.deploy.service.host_reports import get_reports
from gradsum.errors import ConfigError, GradsumError
from gradsum.settings.stray_words import explain_switch_value
from gradsum.system.frozen_imports import frozen_imports
from gradsum.system.native_sockets import keep_store_alive

NOTE_AFTER: Final = 10.0  # seconds of a rendezvous after which the user is told what it waits for
_TORCHRUN: Final = "torch.distributed.run"
_PLUGIN_GROUPS: Final = ("torch.backends", "torchrun.handlers", "torchrun.logs_specs")


class Listener(Protocol):
    """What torchrun's rendezvous is reported to."""

    @property
    def keeper(self) -> Keeper | None:
        """The keeper of this machine's daemons."""

    @property
    def termination(self) -> Termination:
        """What ends this machine's workers."""

    def prepare(self, endpoint: str | None, local_address: str | None, nodes: range) -> None:
        """Take note of the host of the endpoint, of ``--local-addr`` and of ``--nnodes``."""

    def announce_job(self) -> None:
        """Print the job's name once the workers have learned it."""

    def require_no_wrong_result(self) -> None:
        """Raise StrictError if the workers must not start again."""

    def require_no_stop(self) -> None:
        """Raise GradsumError if ``gradsum stop`` has ended the last round."""

    def begin_round(self, meeting: Round, *, has_store: bool) -> None:
        """Prepare the start of the workers. The endpoint leads to the machine with the store."""


def _import_torchrun() -> Any:
    try:
        if _TORCHRUN in sys.modules:
            return import_module(_TORCHRUN)
        with frozen_imports(_PLUGIN_GROUPS):
            return import_module(_TORCHRUN)
    except ImportError as error:
        hint = "install torch; a machine without it can join with gradsum server"
        raise ConfigError(f"gradsum run needs torchrun: {error}", hint=hint) from None


def split_arguments(
    words: Sequence[str], parser: argparse.ArgumentParser
) -> tuple[list[str], list[str]]:
    """Separate the options of ``parser`` from torchrun's. All after the script is the script's."""
    own: list[str] = []
    others: list[str] = []
    rest, known = list(words), parser._option_string_actions
    while rest and rest[0].startswith("-") and rest[0] != "--":
        flag, equals, _ = rest[0].partition("=")
        target, action = own, known.get(flag)
        if action is None:
            theirs = _import_torchrun().get_args_parser()._option_string_actions
            abbreviated = (each for name, each in theirs.items() if name.startswith(flag))
            target, action = others, theirs.get(flag) or next(abbreviated, None)
        if action is None and flag.startswith("--"):
            parser.error(
                f"neither gradsum run nor this torchrun has the option {flag}; other settings "
                "are variables, such as GRADSUM_NAN_GUARD=1"
            )
        if target is own and action is not None and action.nargs == 0:
            if cause := explain_switch_value(rest[:1], rest[1:], known):
                parser.error(cause)
        count = 1 if equals or action is None or action.nargs == 0 else 2
        target += rest[:count]
        del rest[:count]
    return own, others + rest


def create_parser() -> argparse.ArgumentParser:
    """Return torchrun's parser, under the name of this command."""
    parser: argparse.ArgumentParser = _import_torchrun().get_args_parser()
    parser.prog = "gradsum run"
    parser.usage = "gradsum run [options] train.py [arguments]"
    return parser


def read_given_options(words: Sequence[str]) -> argparse.Namespace:
    """Parse torchrun's words, with None for each missing option. Exit if they are invalid."""
    parser = create_parser()
    for action in parser._actions:
        action.default = None
    return parser.parse_args(words)


def count_gpus() -> int:
    """Return the number of this machine's accelerators."""
    _import_torchrun()
    return int(import_module("torch").accelerator.device_count())


def count_workers(words: Sequence[str]) -> int:
    """Return the number of workers that torchrun will start here. Exit if ``words`` are invalid."""
    torchrun = _import_torchrun()
    parser = create_parser()
    args = parser.parse_args(words)
    if args.run_path and args.start_method == "fork":
        parser.error(
            "--run-path with --start-method fork would keep the script's backend: use spawn"
        )
    return int(torchrun.determine_local_world_size(args.nproc_per_node))


def run_torchrun(words: Sequence[str], listener: Listener, note: Callable[[str], None]) -> None:
    """Run torchrun with these arguments, once in a process.

    Its errors propagate, except those that only follow from the end of another machine.
    """
    torchrun = _import_torchrun()
    from gradsum.worker.compat import patches  # imports torch

    import_module("torch.distributed.elastic.rendezvous.registry")
    rounds = _Rounds(listener, note, torchrun.parse_args(words).max_restarts)
    patches.TORCHRUN_RENDEZVOUS.install(rounds.create_handler)
    try:
        torchrun.main(list(words))
    except BaseException as error:
        if cause := rounds.fail(error):
            raise cause from None
        raise
    finally:
        rounds.close()


class _Rounds:
    """Reports each rendezvous to the listener, and watches the machines that have met in it."""

    def __init__(self, listener: Listener, note: Callable[[str], None], restarts: int) -> None:
        self._listener, self._note, self._restarts = listener, note, restarts
        self._nodes = range(1, 2)
        self._watch: EndWatch | None = None
        self._is_meeting = False

    def create_handler(self, create: Callable[[Any], Any], parameters: Any) -> Any:
        utils = import_module("torch.distributed.elastic.rendezvous.utils")
        is_file = parameters.get("store_type") == "file"
        host = None if is_file else utils.parse_rendezvous_endpoint(parameters.endpoint, 0)[0]
        self._nodes = range(parameters.min_nodes, parameters.max_nodes + 1)
        if len(self._nodes) > 1 or self._restarts:
            # Else old nodes keep the first round's store, and new ones get another (torch 2.13).
            os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
        self._listener.prepare(host, parameters.local_addr, self._nodes)
        with _explain_wait(parameters, self._note):
            handler = create(parameters)
        handler.next_rendezvous = partial(self._meet, handler.next_rendezvous, parameters)
        handler.num_nodes_waiting = announce_restarts(handler.num_nodes_waiting)
        if self._restarts:
            handler.num_nodes_waiting = wait_for_busy_workers(handler.num_nodes_waiting, self._note)
        handler.num_nodes_waiting = partial(self._monitor, handler.num_nodes_waiting)
        return handler

    def _monitor(self, count_waiting: Callable[[], int]) -> int:
        """Watch the workers. torchrun calls this while they run, and restarts them unless 0."""
        self._listener.announce_job()
        termination = self._listener.termination
        termination.watch(self._listener.keeper)
        waiting = count_waiting()
        if waiting > 0:
            termination.prepare_restart()
        return waiting

    def _meet(self, next_rendezvous: Callable[[], Any], parameters: Any) -> Any:
        self._listener.require_no_wrong_result()
        self._listener.require_no_stop()
        self.close()
        self._is_meeting = True
        get_reports().send(Meeting())
        with _explain_wait(parameters, self._note) as end_wait:
            found = next_rendezvous()
            end_wait()  # the machines have met, and the waits that follow explain themselves
            if found.bootstrap_store_info is not None:
                os.environ[STORE_PORT_VARIABLE] = str(found.bootstrap_store_info.master_port)
                keep_store_alive(found.bootstrap_store_info.master_port)
            self._watch = watch = EndWatch(found.store, found.rank, self._note)
            meeting = Round(found.store, found.rank, found.world_size, watch.require_others)
            has_store = watch.has_store()
            self._listener.begin_round(meeting, has_store=has_store)
            have_store = meeting.gather("store", has_store)
        self._is_meeting = False
        if found.world_size > 1:
            watch.start(meeting.machines, have_store, Path(os.environ[NODE_VARIABLE]))
            if self._listener.keeper and not may_admit_machines(self._nodes, self._restarts):
                self._listener.keeper.leave_will(watch.write_will())
        return found

    def fail(self, error: BaseException) -> GradsumError | None:
        """Tell the other machines of ``error``. Return its cause, if that is another's end."""
        watch = self._watch
        if watch is None:
            return None
        self.close()
        if watch.error:
            return watch.error
        rendezvous = import_module("torch.distributed.elastic.rendezvous")
        network_error = import_module("torch.distributed").DistNetworkError
        if isinstance(error, (rendezvous.RendezvousConnectionError, network_error)):
            return watch.describe_lost_store()
        errors = import_module("torch.distributed.elastic.multiprocessing.errors")
        if isinstance(error, errors.ChildFailedError) and (earlier := watch.find_earlier_end()):
            self._note(earlier.message)
            if earlier.hint:
                self._note(f"hint: {earlier.hint}")
        if isinstance(error, (errors.ChildFailedError, GradsumError)) and len(self._nodes) == 1:
            watch.announce("has failed")
        elif not self._is_meeting and not may_admit_machines(self._nodes, self._restarts):
            watch.announce("was interrupted")
        return None

    def close(self) -> None:
        self._listener.termination.end_round()
        if self._watch is not None:
            self._watch.close()
        if self._listener.keeper is not None:
            self._listener.keeper.leave_will(None)


def may_admit_machines(nodes: range, restarts: int) -> bool:
    """Return whether a later rendezvous may include a machine that the first did not."""
    return len(nodes) > 1 or (restarts > 0 and nodes[0] > 1)


@contextmanager
def _explain_wait(parameters: Any, note: Callable[[str], None]) -> Iterator[Callable[[], None]]:
    """Name the endpoint and the remedy if a rendezvous takes long or fails.

    Yields:
        A function after whose call only a failure is explained.
    """
    errors = import_module("torch.distributed.elastic.rendezvous")
    network_error = import_module("torch.distributed").DistError
    what = f"torchrun's rendezvous at {parameters.endpoint}"
    hint = (
        f"start this command on that machine and on {parameters.min_nodes} in all, and open that "
        "port between them"
    )
    if parameters.backend == "c10d":
        hint += "; if that machine's own name has another address, add --rdzv-conf is_host=1 there"
    timer = threading.Timer(NOTE_AFTER, note, [f"waiting for {what}; {hint}"])
    if not parameters.endpoint.endswith(":0"):  # a standalone job waits for no other machine
        timer.start()
    try:
        yield timer.cancel
    except (
        errors.RendezvousConnectionError,
        errors.RendezvousTimeoutError,
        network_error,
    ) as error:
        cause = str(error.__cause__ or error).partition("\n")[0] or "it has timed out"
        if "already in use" in cause:
            hint = "choose another port, with --master-port or in --rdzv-endpoint"
        raise GradsumError(f"{what} failed: {cause}", peer=parameters.endpoint, hint=hint) from None
    finally:
        timer.cancel()
