"""I2: which connection speaks for which rank, and that both directions of the map agree."""

from __future__ import annotations

import pytest

from gradsum.errors import ProtocolError
from gradsum.server.protocol.bindings import Bindings, Bound


def test_i2_both_connections_of_one_generation_make_a_worker_attached() -> None:
    bindings = Bindings()
    assert not bindings.bind_data(b"d1", 0, 1)
    assert bindings.bind_control(b"c1", 0, 1)
    assert not bindings.bind_control(b"c2", 0, 2)
    assert bindings.bind_data(b"d2", 0, 2, sealed=True)
    assert (bindings.data(b"d1"), bindings.data(b"d2")) == (None, Bound(0, 2, True))
    assert not bindings.bind_data(b"late", 0, 1)
    assert (bindings.data_peer(0), bindings.control_peer(0)) == (b"d2", b"c2")


def test_i2_a_connection_speaks_for_one_rank_until_that_is_no_member() -> None:
    bindings = Bindings()
    for bind in (bindings.bind_data, bindings.bind_control):
        bind(b"x", 0, 1)
        with pytest.raises(ProtocolError, match="of rank 0 shows the token of rank 1"):
            bind(b"x", 1, 1)
    assert (bindings.data_peer(1), bindings.control_peer(1)) == (None, None)
    bindings.keep({1})
    assert (bindings.data(b"x"), bindings.control(b"x")) == (None, None)
    bindings.bind_data(b"x", 1, 1)
    assert bindings.data(b"x") == Bound(1, 1)
