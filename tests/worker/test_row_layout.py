"""The buffer sizes of sparse sums."""

from gradsum.proto.limits import MAX_RANKS
from gradsum.worker.calls.row_layout import (
    MAX_PADDING_BYTES,
    MAX_ROWS,
    Header,
    class_size,
    find_class,
    split_rows,
)


def test_a_count_gets_the_smallest_class_that_holds_it():
    for count in (*range(1, 3000), MAX_ROWS - 1, MAX_ROWS):
        number = find_class(count)
        assert class_size(number - 1) < count <= class_size(number) <= count * 1.125


def test_the_sum_of_headers_bounds_every_rank():
    headers = [Header(False, 1, 1000), Header(False, 5, 0), Header(False, 3, 1001)]
    assert Header.decode(sum(each.encode() for each in headers)) == (False, 5, 1024)
    largest = Header(True, MAX_RANKS, MAX_ROWS)
    assert Header.decode(largest.encode() + headers[0].encode()) == largest


def test_buffers_have_little_padding_and_few_sizes():
    for row_bytes in (4, 24, 256, 100_000):
        names = set()
        for count in {int(1.002**power) for power in range(7000)}:  # up to 2**20
            sizes = split_rows(count, row_bytes)
            assert min(sizes) > 0
            assert 0 <= sum(sizes) - count <= max(MAX_PADDING_BYTES / row_bytes, count / 64)
            names.update(enumerate(sizes))
        assert len(names) <= 16 * 20
