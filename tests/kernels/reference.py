"""Condensed payloads in NumPy, written from docs/internals/wire.md without the product's code."""

import itertools

import numpy as np

ROW, MAX_RUN, MAX_DIVISOR, WHOLE_FROM = 256, 0xFFFF, 1 << 16, 28
# By width, the index in its line of the number in each column.
NUMBERS = {4: np.arange(32).reshape(4, 8).T.ravel(), 2: np.arange(32).reshape(2, 16).T.ravel()}
CODE_BITS, TAIL_BITS = np.arange(8), np.arange(16)[::-1]  # in the order of their planes
SMALLEST, LARGEST = np.float32([2.0**-125, 2.0**100]).view("u4")


class Invalid(Exception):
    """A body that a receiver must reject."""


def encode(payload, width, divisor=1):
    """Return the condensed form of a payload, however long it is."""
    data, words = split(payload, width, divisor)
    return join(data, words)


def join(data, words):
    """Return the body for its data and the words of its directory, in the order of reading."""
    return bytes(data) + np.array(words[::-1], "<u4").tobytes()


def split(payload, width, divisor=1):
    """Return the data of a payload's condensed form, and the words of its directory."""
    given = np.frombuffer(payload, "u1")
    end = given.size // ROW * ROW
    rows = given[:end].reshape(-1, ROW)
    is_stored = rows.any(axis=1)
    runs, stored = find_runs(is_stored), rows[is_stored]
    blocks = len(stored) // width if width else 0
    divisor = divisor if width == 4 else 1
    data, words, first = [], [len(runs) | width << 24, *runs, *[divisor] * bool(blocks)], 1
    for block in range(blocks):
        numbers = stored[block * width : (block + 1) * width].ravel().view(f"<u{width}")
        numbers, scaling = find_scaling(numbers, divisor, first) if width == 4 else (numbers, 0)
        first = scaling or first
        block_data, block_words = encode_block(numbers, width, scaling)
        data.append(block_data)
        words += block_words
    return b"".join([*data, stored[blocks * width :].tobytes(), given[end:].tobytes()]), words


def find_runs(is_stored):
    runs, skipped = [], 0
    for stores, group in itertools.groupby(is_stored.tolist()):
        count = len(list(group))
        if not stores:
            skipped = count
            continue
        while skipped > MAX_RUN:
            runs.append(MAX_RUN)
            skipped -= MAX_RUN
        for start in range(0, count, MAX_RUN):
            runs.append(skipped | min(count - start, MAX_RUN) << 16)
            skipped = 0
    return runs


def scale(numbers, scaling, divisor):
    values, divisor = numbers.view("f4"), np.float32(divisor)
    with np.errstate(all="ignore"):
        return (values * (np.float32(1) / divisor) if scaling == 1 else values / divisor).view("u4")


def find_scaling(numbers, divisor, first):
    """Return the numbers to store for a block, and their scaling."""
    magnitudes = numbers & 0x7FFFFFFF
    in_range = (magnitudes == 0) | ((magnitudes >= SMALLEST) & (magnitudes <= LARGEST))
    if divisor > 1 and (numbers[: ROW // 4] & 7).any() and in_range.all():
        rounded = ((numbers.view("f4") * np.float32(divisor)).view("u4") + 4) >> 3 << 3
        for scaling in (first, 3 - first):
            if np.array_equal(scale(rounded, scaling, divisor), numbers):
                return rounded, scaling
    return numbers, 0


def encode_block(numbers, width, scaling):
    lines = numbers.reshape(8, 32)[:, NUMBERS[width]].astype("i8")
    upper, tails = (lines >> 16, lines & 0xFFFF) if width == 4 else (lines, 0 * lines)
    heads, exponents = (upper & 0x7F) << 1 | upper >> 15, upper >> 7 & 0xFF
    top, zeros = int(exponents.max()), int((exponents == 0).any())
    codes = np.where(exponents == 0, 0, top - exponents + zeros)
    code_data, code_masks, code_whole = encode_planes(codes, CODE_BITS)
    tail_data, tail_masks, tail_whole = encode_planes(tails, TAIL_BITS)
    descriptor = describe(
        top, code_whole, len(code_masks), tail_whole, len(tail_masks), zeros, scaling
    )
    data = heads.astype("u1").tobytes() + code_data + tail_data
    return data, [descriptor, *code_masks, *tail_masks]


def describe(top, code_whole, code_masked, tail_whole, tail_masked, zeros, scaling):
    counts = code_whole << 8 | code_masked << 12 | tail_whole << 16 | tail_masked << 21
    return top | counts | zeros << 26 | scaling << 27


def encode_planes(field, bits):
    """Return the bytes of a field's planes, their masks, and the number of whole ones."""
    planes = np.packbits((field >> bits[:, None, None] & 1).astype("u1"), 1, "little")[:, 0]
    counts = (planes != 0).sum(axis=1)
    whole, used = (int(np.flatnonzero(counts >= n).max(initial=-1)) + 1 for n in (WHOLE_FROM, 1))
    masked = planes[whole:used]
    masks = np.packbits(masked != 0, 1, "little").view("<u4").ravel().tolist()
    return planes[:whole].tobytes() + masked[masked != 0].tobytes(), masks, whole


class Reader:
    """Takes data from the start of a body and words from its end, until they meet."""

    def __init__(self, body):
        self.body, self.start, self.end = bytes(body), 0, len(body)

    def data(self, count):
        self.start += count
        require(self.start <= self.end)
        return np.frombuffer(self.body, "u1", count, self.start - count)

    def word(self):
        self.end -= 4
        require(self.start <= self.end)
        return int.from_bytes(self.body[self.end : self.end + 4], "little")


def require(condition):
    if not condition:
        raise Invalid


def decode(body, length):
    """Return the payload of ``length`` bytes for a condensed form, or raise Invalid."""
    reader = Reader(body)
    width, count = divmod(reader.word(), 1 << 24)
    require(width in (0, 2, 4))
    places, row = [], 0
    for _ in range(count):
        stored, skipped = divmod(reader.word(), 1 << 16)
        row += skipped + stored
        require(row <= length // ROW)
        places += range(row - stored, row)
    blocks = len(places) // width if width else 0
    divisor = reader.word() if blocks else 1
    require(1 <= divisor <= MAX_DIVISOR)
    parts = [decode_block(reader, width, divisor) for _ in range(blocks)]
    parts.append(reader.data(ROW * (len(places) - blocks * width)))
    rest = reader.data(length % ROW)
    require(reader.start == reader.end)
    rows = np.zeros((length // ROW, ROW), "u1")
    rows[places] = np.concatenate(parts).reshape(-1, ROW)
    return rows.tobytes() + rest.tobytes()


def decode_block(reader, width, divisor):
    word = reader.word()
    top, zeros, scaling = word & 0xFF, word >> 26 & 1, word >> 27
    code_planes, tail_planes = (word >> 8 & 15, word >> 12 & 15), (word >> 16 & 31, word >> 21 & 31)
    require(sum(code_planes) <= 8 and sum(tail_planes) <= (16 if width == 4 else 0))
    require(scaling <= (2 if width == 4 else 0))
    heads = reader.data(256).reshape(8, 32).astype("i8")
    codes = decode_planes(reader, CODE_BITS, *code_planes)
    tails = decode_planes(reader, TAIL_BITS, *tail_planes)
    upper = (heads & 1) << 15 | np.maximum(top - (codes - zeros) % 256, 0) << 7 | heads >> 1
    lines = np.empty((8, 32), f"<u{width}")
    lines[:, NUMBERS[width]] = upper << 16 | tails if width == 4 else upper
    return (scale(lines, scaling, divisor) if scaling else lines).ravel().view("u1")


def decode_planes(reader, bits, whole, masked):
    planes = np.zeros((len(bits), 32), "u1")
    planes[:whole] = reader.data(32 * whole).reshape(-1, 32)
    for plane in planes[whole : whole + masked]:
        columns = np.flatnonzero(reader.word() >> np.arange(32) & 1)
        plane[columns] = reader.data(len(columns))
    return (np.unpackbits(planes[:, None], 1, bitorder="little") * (1 << bits)[:, None, None]).sum(
        0
    )
