"""How the ranks of a job ask the coordinator for the rate of their slowest link.

It is a gather, so it is retried and journaled like any other, and all ranks get the same answer.
They send ``QUESTION``, which the coordinator replaces with a SurveyRate once it has one.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from gradsum.proto.codec import pack

TAG: Final = "auto: survey"
QUESTION: Final = "rate"
TIMEOUT: Final = 15.0  # seconds of probes after which the answer is that there is no rate

FAST: Final = 225e6
"""The bytes/s from which a link is fast: 2 Gbit/s, less a tenth for headers and noise.

Above that, int8 costs more time than it saves. It removes 75% of the bytes, and a core encodes and
decodes 0.5 GB/s.
"""


class SurveyRate(NamedTuple):
    """What probes have shown of the links in use.

    Attributes:
        rate: The bytes/s of a slow link if ``is_slow``, and otherwise what all links carry at
            least.
        is_slow: Whether a link is certainly slower than ``FAST``.
    """

    rate: float
    is_slow: bool = False


NO_RATE: Final = SurveyRate(0.0)
NO_LINKS: Final = SurveyRate(math.inf)  # all gradients stay within one machine


def fill_in(values: dict[int, bytes], answer: SurveyRate) -> dict[int, bytes]:
    """Return the values of the ranks, with the answer in place of each question."""
    question = pack(QUESTION)
    packed = pack(tuple(answer))
    return {rank: packed if value == question else value for rank, value in values.items()}
