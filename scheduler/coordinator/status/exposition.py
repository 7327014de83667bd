"""Writer for the Prometheus text exposition format, version 0.0.4."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
_DOC_ESCAPES: Final = str.maketrans({"\\": r"\\", "\n": r"\n"})


class Sample(NamedTuple):
    """A metric value with its labels. ``suffix`` is appended to the name, as in ``_bucket``."""

    labels: Mapping[str, str]
    value: float
    suffix: str = ""


class Family(NamedTuple):
    """All samples of one metric. ``kind`` is "gauge", "counter" or "histogram"."""

    name: str
    kind: str
    doc: str
    samples: list[Sample]


def render(families: Iterable[Family]) -> bytes:
    """Serialize metrics for a Prometheus scrape, omitting families without samples."""
    lines: list[str] = []
    for name, kind, doc, samples in families:
        if samples:
            lines += (f"# HELP {name} {doc.translate(_DOC_ESCAPES)}", f"# TYPE {name} {kind}")
            lines += [
                f"{name}{suffix}{_labels(labels)} {_number(value)}"
                for labels, value, suffix in samples
            ]
    return "\n".join((*lines, "")).encode("utf-8", "replace")


def _labels(labels: Mapping[str, str]) -> str:
    if not labels:
        return ""
    parts = [f'{name}="{value.translate(_ESCAPES)}"' for name, value in labels.items()]
    return f"{{{','.join(parts)}}}"


def _number(value: float) -> str:
    if isinstance(value, int):
        return str(value)
    if math.isfinite(value):
        return repr(value)
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"
