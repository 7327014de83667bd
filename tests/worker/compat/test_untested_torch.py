"""A release of torch that is newer than the tested ones gets one line, also with ``strict``."""

import logging
import re
from unittest import mock

import pytest
import torch

from gradsum.config import load
from gradsum.worker.compat import library_versions
from gradsum.worker.compat.library_versions import TESTED_TORCH
from gradsum.worker.session.global_session import GlobalSession
from gradsum.worker.session.local_session import LocalSession
from tests.support import ROOT


def test_the_makefile_tests_that_release():
    assert re.search(rf"^NEWEST := {TESTED_TORCH}\.\d+$", (ROOT / "Makefile").read_text(), re.M)


@pytest.mark.parametrize(
    ("version", "rank", "count"),
    [
        ("2.4.0", 0, 0),
        (f"{TESTED_TORCH}.7+cu130", 0, 0),
        ("2.100.0.dev20300101+cpu", 0, 1),
        ("3.0.0", 0, 1),
        ("3.0.0", 1, 0),
    ],
)
def test_rank_0_recommends_verify_once(version, rank, count):
    def join(settings):
        session = LocalSession(settings)
        session.rank = rank
        return session

    owner = GlobalSession()
    owner._hooked = True  # leave this process's exit handlers alone
    with (
        mock.patch.object(torch, "__version__", version),
        mock.patch.object(owner, "_session", join),
        mock.patch.object(library_versions, "_LOG", spec=logging.Logger) as logger,
    ):
        for is_strict in True, False:  # the last session's setting outlives it
            owner.open(load({"strict": is_strict}, {}))
            owner.get().session.check()
            owner.close()
    lines = [call.args[0] % call.args[1:] for call in logger.warning.call_args_list]
    assert [version in line and "--verify" in line for line in lines] == [True] * count
