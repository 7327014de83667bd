"""Tells a Trainer and its arguments which rank is process zero, in a job where that changes."""

from __future__ import annotations

import copyreg
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from gradsum.worker.calls.client import Client
from gradsum.worker.compat.stack import find_trainer_phase
from gradsum.worker.elastic.leader import find_leader, follow_leader
from gradsum.worker.huggingface.accumulation import set_temporarily


class Leadership:
    """Answers ``is_world_process_zero()`` and ``args.should_save``.

    Attributes:
        writer: The rank that writes the current checkpoint, if one is being written.
        writes_copy: Whether this node writes the current checkpoint too, on another disk.
        gates: Can deny ``should_save`` to the stock methods that delete checkpoints, which have no
            other hook. Their keys are those of ``find_trainer_phase``, so no user code meets them.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.writer: int | None = None
        self.writes_copy = False
        self.gates: dict[str, Callable[[], bool]] = {}
        self._answer: Any = None

    def is_process_zero(self) -> Any:
        """Return whether this rank leads, unless an enclosing block has fixed the answer."""
        if self._answer is not None:
            return self._answer
        leads = find_leader(self._client) == self._client.session.rank
        if (leader := follow_leader(self._client)) is not None:
            leader.note_answer(leads)
        return leads

    def fix_answer(self, answer: Any) -> AbstractContextManager[None]:
        """Have ``is_process_zero`` return ``answer`` inside the block."""
        return set_temporarily(self, "_answer", answer)

    @contextmanager
    def write_on(self, rank: int) -> Iterator[None]:
        """Make ``rank`` process zero for the saves and the ``on_save`` events inside the block."""
        with set_temporarily(self, "writer", rank):
            with self.fix_answer(rank == self._client.session.rank):
                yield

    def bind_arguments(self, args: Any) -> None:
        """Make ``should_save`` of these ``TrainingArguments`` follow process zero."""
        if not hasattr(type(args), "gradsum_leadership"):
            args.__class__ = _derive_arguments(type(args))
        type(args).gradsum_leadership = self


def _derive_arguments(stock: Any) -> type:
    """Return a subclass for one object, whose copies and pickles have the class ``stock``."""

    class Arguments(stock):  # type: ignore[misc]
        gradsum_leadership: Leadership

        @property
        def should_save(self) -> Any:
            leadership = self.gradsum_leadership
            writes_too = self.save_on_each_node or leadership.writes_copy
            is_writer = writes_too or leadership.is_process_zero()
            answer = is_writer and super().should_save
            if leadership.gates and (gate := leadership.gates.get(find_trainer_phase())):
                return answer and gate()
            return answer

        @property  # type: ignore[misc]
        def __class__(self) -> Any:  # which pickle checks, and dataclasses compare and construct
            return stock

        def __reduce_ex__(self, protocol: Any) -> Any:
            return copyreg.__newobj__, (stock,), self.__getstate__()  # type: ignore[attr-defined]

    Arguments.__name__, Arguments.__qualname__ = stock.__name__, stock.__qualname__
    return Arguments
