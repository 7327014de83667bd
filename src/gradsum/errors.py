"""All exceptions that gradsum raises on purpose.

The class tells the kind of error; the text names peer, tensor and remedy. Any other exception from
inside gradsum is a bug.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from gradsum.advice import adapt_advice
from gradsum.long_text import shorten

_observers: Final[list[Callable[[GradsumError], None]]] = []
"""Called with each new error, so that a worker can record one that its script catches."""


class GradsumError(Exception):
    """Base class of gradsum's exceptions.

    ``str()`` gives the message and, on a second line, the hint. Each is shortened if overlong.

    Attributes:
        message: what went wrong.
        peer: the process involved, if any.
        tensor: the name of the tensor involved, if any.
        hint: how to fix the problem.
    """

    def __init__(
        self,
        message: str,
        *,
        peer: str | None = None,
        tensor: str | None = None,
        hint: str | None = None,
    ) -> None:
        if isinstance(message, str):  # a script may wrap another exception
            message = shorten(message)
        super().__init__(message)
        self.message = message
        self.peer = peer
        self.tensor = tensor
        self.hint = shorten(hint) if isinstance(hint, str) else hint
        for observe in _observers:
            observe(self)

    def __str__(self) -> str:
        text = f"{self.message}\n  hint: {self.hint}" if self.hint else self.message
        return adapt_advice(str(text))  # the message may be an exception that a script has wrapped

    def renew(self) -> GradsumError:
        """Return a copy to raise in another thread, so that tracebacks do not accumulate."""
        return type(self)(self.message, peer=self.peer, tensor=self.tensor, hint=self.hint)


class ConfigError(GradsumError):
    """A flag, variable or file has an invalid value."""


class UsageError(GradsumError):
    """Raised for an invalid call, such as one before init, after shutdown or in a forked child."""


class ProtocolError(GradsumError):
    """A peer sent an invalid message."""


class MismatchError(GradsumError):
    """Ranks disagree about a tensor, a set of parameters or the number of backward passes."""


class Refused(GradsumError):
    """The coordinator rejected this process, for example because its rank is already taken."""


class Unreachable(GradsumError):
    """The coordinator or a server does not answer."""


class PeerLost(GradsumError):
    """Another process of the job died, left, or reported an error."""


class Evicted(GradsumError):
    """The job continues without this process, which was silent or unreachable for too long."""


class StallTimeout(GradsumError, TimeoutError):
    """A wait for other processes timed out."""


class NotBuilt(GradsumError, NotImplementedError):
    """This release does not support the requested feature or argument value."""


class NonFinite(GradsumError, FloatingPointError):
    """The NaN guard found a gradient that is not finite."""


class StrictError(GradsumError):
    """A result is wrong, as an exact check or ``verify`` has found, or probably wrong.

    Without the setting ``strict``, the latter is a warning.
    """

    PREFIX: Final = "the result is probably wrong (GRADSUM_STRICT): "
    """Begins the message. The coordinator recognizes it in a worker's report of its failure."""

    HINT: Final = "correct the cause; without the setting strict, this is only a warning"

    CERTAIN_PREFIX: Final = "the result would be wrong: "
    CERTAIN_HINT: Final = "correct the cause; the output of the rank that has found it says how"

    UNFINISHED_PREFIX: Final = "--verify could not finish: "
    UNFINISHED_HINT: Final = (
        "the results are unchecked; check that NCCL or Gloo connects all ranks, as with torchrun, "
        "and run the job again"
    )

    VERIFY_PREFIX: Final = "--verify has found a wrong result: "
    VERIFY_HINT: Final = (
        "do not use what this job has saved; train with torchrun, or with --collectives allreduce "
        "if the call is an all-gather or a reduce-scatter, and report this message with the "
        "versions of gradsum and torch"
    )

    @classmethod
    def find_hint(cls, report: str) -> str | None:
        """Return the hint if a worker's report of its failure is about such an error."""
        if cls.VERIFY_PREFIX in report:
            return cls.VERIFY_HINT
        if cls.UNFINISHED_PREFIX in report:
            return cls.UNFINISHED_HINT
        if cls.CERTAIN_PREFIX in report:
            return cls.CERTAIN_HINT
        return cls.HINT if cls.PREFIX in report else None
