"""Puts the missed goals of a result file into words, for benchmarks/README.md."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatch
from typing import Final, NamedTuple

from benchmarks.harness.errors import Failed
from benchmarks.harness.results import Result
from benchmarks.row import Row


class _Wording(NamedTuple):
    patterns: str  # of the rows' names
    subject: str  # {} is the row's case
    unit: str


_GLOO: Final = "times Gloo's speed"
_WORDINGS: Final = (  # of the goals that matter to someone who chooses gradsum
    _Wording("amp-?+? amp-4+0-*g last-?+0 ddp-*-c10 ddp-8+8-*", "A step of DDP ({})", _GLOO),
    _Wording("net-sites net-slow net-loss", "A step of DDP ({})", _GLOO),
    _Wording("real-?+?-*", "The sums of DDP's buckets ({})", _GLOO),
    _Wording("real-link-*", "The sums of DDP's buckets ({})", "times the speed of plain bytes"),
    _Wording("real-server", "The pushes that one core of a server sums", "Gbit/s"),
    _Wording("call-*-?-?g small-calls-? small-sums-?", "A call with keys ({})", _GLOO),
    _Wording("fsdp-*", "A step of FSDP ({})", _GLOO),
    _Wording("cuda-*", "A step on emulated GPUs ({})", "times NCCL's speed"),
    _Wording("scale-*", "A step in the scale model ({})", "times NCCL's speed"),
    _Wording("amp-cpu", "The CPU time for each GB of gradients, with keys", "times Gloo's"),
    _Wording("sim-10g-keys", "The simulator's time for a sum ({})", "times the measured time"),
    _Wording("nodes-steady", "An elastic job without failures", "times the speed of a fixed job"),
    _Wording(
        "nodes-samples",
        "An elastic job without `--preload` that loses a process every 15 s",
        "times the samples of the best baseline",
    ),
    _Wording("trainer-steady", "The elastic Trainer without failures", "times the stock speed"),
    _Wording(
        "trainer-kills", "A Trainer that loses a process each minute", "times torchrun's speed"
    ),
    _Wording("failover", "The pause after losing the coordinator's machine, with `--preload`", "s"),
)


def list_goal_lines(rows: Sequence[Row], measured: Mapping[str, Result]) -> Iterator[str]:
    """Yield a table's line for each missed goal that matters, and then a sentence that counts all.

    Raises Failed if a row with a target was not measured.
    """
    targets = [(row, row.target) for row in rows if row.target is not None and row.is_goal]
    reached = 0
    for row, target in targets:
        if row.name not in measured:
            raise Failed(f"not measured: {row.name}")
        value = measured[row.name]["figure"]
        if value is not None and row.measure.meets_target(value, target):
            reached += 1
        elif wording := _find_wording(row.name):
            subject = wording.subject.format(row.case)
            figure = _format_figure(value, target, wording.unit)
            goal = _format_target(row.measure.relation, target)
            yield f"| {subject} | {figure} | {goal} | `{row.name}` |"
    yield ""
    yield f"gradsum reaches {reached} of its {len(targets)} targets."


def _find_wording(name: str) -> _Wording | None:
    for wording in _WORDINGS:
        if any(fnmatch(name, pattern) for pattern in wording.patterns.split()):
            return wording
    return None


def _format_figure(figure: float | None, target: float, unit: str) -> str:
    """Return a figure with enough digits to tell it from its target."""
    if figure is None:
        return "undefined"
    digits = 3 if round(figure, 2) == target else 2
    return f"{figure:.{digits}f} {unit}"


def _format_target(relation: str, target: float) -> str:
    if relation == "1 +-":
        return f"{1 - target:g} to {1 + target:g}"
    return f"at least {target:g}" if relation == ">=" else f"at most {target:g}"
