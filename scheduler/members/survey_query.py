"""How the ranks of a job ask the coordinator for the survey's rate.

It is a gather, so it is retried and journaled like any other, and all ranks get the same answer.
One rank sends ``QUESTION``, which the coordinator replaces with a SurveyRate. A coordinator that
does not know the tag returns the question, which reads as a survey without a rate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from gradsum.proto.codec import pack
from gradsum.proto.control import Gather
from gradsum.scheduler.transfer.link_rate import NO_SURVEY, SurveyRate
from gradsum.scheduler.transfer.link_report import LinkReport

TAG: Final = "auto: survey"
QUESTION: Final = "rate"


def fill_in(message: Gather, report_links: Callable[[], LinkReport]) -> Gather:
    """Return a rank's message, with the answer in place of a question."""
    if message.tag != TAG or message.value != pack(QUESTION):
        return message
    return message._replace(value=pack(tuple(report_links().find_survey_rate())))


def read_answer(values: Iterable[Any]) -> SurveyRate:
    """Return the rate among the gathered values."""
    for value in values:
        if isinstance(value, list | tuple):
            return SurveyRate(*value)
    return NO_SURVEY
