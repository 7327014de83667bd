"""Runs torchrun in this process, and calls back between each rendezvous and the workers' start.

torchrun has no hook there. So its public function that creates the rendezvous handler is wrapped,
only in the launcher's process.
"""

from __future__ import annotations

import argparse
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any, Final, Protocol

from gradsum.deploy.torchrun.machines import Round
from gradsum.errors import ConfigError, GradsumError

NOTE_AFTER: Final = 10.0  # seconds of a rendezvous after which the user is told what it waits for


class Listener(Protocol):
    """What torchrun's rendezvous is reported to."""

    def prepare(self, endpoint: str | None, local_address: str | None, nodes: range) -> None:
        """Take note of the host of the endpoint, of ``--local-addr`` and of ``--nnodes``."""

    def begin_round(self, meeting: Round) -> None:
        """Prepare the start of the workers."""


def _import_torchrun() -> Any:
    try:
        return import_module("torch.distributed.run")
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
        count = 1 if equals or action is None or action.nargs == 0 else 2
        target += rest[:count]
        del rest[:count]
    return own, others + rest


def count_workers(words: Sequence[str]) -> int:
    """Return the number of workers that torchrun will start here. Exit if ``words`` are invalid."""
    torchrun = _import_torchrun()
    parser = torchrun.get_args_parser()
    parser.prog, parser.usage = "gradsum run", "gradsum run [options] train.py [arguments]"
    args = parser.parse_args(words)
    if args.run_path and args.start_method == "fork":
        parser.error(
            "--run-path with --start-method fork would keep the script's backend: use spawn"
        )
    return int(torchrun.determine_local_world_size(args.nproc_per_node))


def run_torchrun(words: Sequence[str], listener: Listener, note: Callable[[str], None]) -> None:
    """Run torchrun with these arguments. Its errors propagate."""
    torchrun = _import_torchrun()
    registry: Any = import_module("torch.distributed.elastic.rendezvous.registry")
    utils = import_module("torch.distributed.elastic.rendezvous.utils")
    create, args = registry.get_rendezvous_handler, torchrun.parse_args(words)
    if ":" in args.nnodes or args.max_restarts:
        # Else old nodes keep the first round's store, and new ones get another (torch 2.13).
        os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")

    def create_handler(parameters: Any) -> Any:
        is_file = parameters.get("store_type") == "file"
        host = None if is_file else utils.parse_rendezvous_endpoint(parameters.endpoint, 0)[0]
        nodes = range(parameters.min_nodes, parameters.max_nodes + 1)
        listener.prepare(host, parameters.local_addr, nodes)
        with _explain_wait(parameters, note):
            handler = create(parameters)
        meet = handler.next_rendezvous

        def next_rendezvous() -> Any:
            with _explain_wait(parameters, note):
                found = meet()
                listener.begin_round(Round(found.store, found.rank, found.world_size))
            return found

        handler.next_rendezvous = next_rendezvous
        return handler

    registry.get_rendezvous_handler = create_handler
    try:
        torchrun.main(list(words))
    finally:
        registry.get_rendezvous_handler = create


@contextmanager
def _explain_wait(parameters: Any, note: Callable[[str], None]) -> Iterator[None]:
    """Name the endpoint and the remedy if a rendezvous takes long or fails."""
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
    timer.start()
    try:
        yield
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
