"""Batches of pieces give the same outputs with and without the C extension."""

import numpy as np
import pytest
import torch

from gradsum.proto import condensing, kernels
from gradsum.worker.data_parallel.sharded import pieces
from gradsum.worker.data_parallel.sharded.cache import Entry
from gradsum.worker.data_parallel.sharded.sums import add_pieces
from gradsum.worker.exchange.pieces import Format, condense_piece, count_sent, open_piece


@pytest.fixture(params=[kernels.native, None], ids=["native", "numpy"])
def form(request, monkeypatch):
    monkeypatch.setattr(kernels, "native", request.param)
    return Format("bfloat16", 2, condensing.find_level(True))


def draw(*shape):
    return torch.randn(*shape, 9001, generator=torch.Generator().manual_seed(0)).bfloat16()


def test_a_batch_may_mix_uncached_new_equal_changed_and_replaced_pieces(form):
    data, bases, own, out = draw(4, 5).view(torch.uint8).numpy()
    bases[2:4] = data[2:4]
    data[3, ::50] += 1
    mirrors, versions = bases.copy(), (0, 1, 2, 2, 2)

    def list_entries(rows):
        return [Entry(1, each, rows[i]) if each else None for i, each in enumerate(versions)]

    sent = pieces.encode_pieces(list(zip(data, list_entries(bases), own, strict=True)), form)
    assert [is_difference for is_difference, _ in sent[:4]] == [False, False, True, True]
    arrived = zip(out, list_entries(mirrors), sent, strict=True)
    pieces.decode_pieces([(a, b, flag, memoryview(body)) for a, b, (flag, body) in arrived], form)
    assert np.array_equal([own, out], [data] * 2)
    assert np.array_equal([bases[1:], mirrors[1:]], [data[1:]] * 2)
    assert count_sent([body for _, body in sent]) == sum(len(body) for _, body in sent)


@pytest.mark.parametrize("own", range(3))
def test_a_mean_in_place_continues_where_the_kernel_declines(form, own):
    values = draw(3)
    expected = (sum(values.float()) / 3).bfloat16()
    values[:, 5000] = expected[5000] = 3e38
    rows = values.view(torch.uint8).numpy()
    parts = [open_piece(memoryview(condense_piece(x, form)), x.size) for x in rows]
    parts[own] = rows[own]
    add_pieces([(rows[own], tuple(parts))], torch.bfloat16, [1.0] * 3, 3)
    assert torch.equal(values[own], expected)
