"""Makes ``--compare`` short, and independent of timing."""

from unittest import mock

from gradsum.worker.data_parallel.backend import comparison_core
from gradsum.worker.data_parallel.backend.comparison import Comparison
from gradsum.worker.data_parallel.backend.comparison_core import Block, Path
from gradsum.worker.session.global_session import default

SHORT = (Block(Path.SERVICE, 2, 1), Block(Path.BACKEND, 2, 0), Block(Path.SERVICE, 2, 0))


def shorten_comparison(winner=Path.BACKEND, blocks=SHORT):
    return mock.patch.multiple(
        comparison_core, BLOCKS=blocks, SHARDED_BLOCKS=blocks, choose_path=lambda _: winner
    )


def get_comparison():
    return default.get().features.find(Comparison)
