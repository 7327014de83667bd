"""Condensed bodies that no sender would write: altered ones, and invented ones."""

from tests.kernels import reference
from tests.kernels.gradients import ROW, draw_case

EDGES = (0, 1, 2, 4, 0xFFFF, 0x10000, 0x10001, 0xFFFFFF, 0xFFFF0000, 0x80000000, 0xFFFFFFFF)
FIELDS = (0, 8, 12, 16, 21, 24, 26, 27)  # the lowest bits of those of all words


def expect(body, length):
    """Return the payload that the specification gives for a body, or None if it is invalid."""
    try:
        return reference.decode(body, length)
    except reference.Invalid:
        return None


def draw_valid(rng, width):
    """Return the data, the directory and the length of a payload as a sender condenses it."""
    bits, divisor = draw_case(rng, width, 14)
    return *reference.split(bits, width, divisor), bits.nbytes


def invent(rng, width):
    """Like ``draw_valid``, with any data and a directory that fits it, but may exceed a limit."""

    def pick(most, beyond):
        return int(beyond if rng.random() < 0.02 else rng.choice([0, most, rng.integers(most + 1)]))

    def pick_planes(most, field):
        total = pick(most, most + rng.choice([1, 1, rng.integers(1, field - most)]))
        whole = pick(total, 0)
        return whole, total - whole

    width = int(rng.choice([1, 3, 5, 8])) if rng.random() < 0.03 else width
    runs = rng.integers(5, size=(rng.integers(5), 2)).tolist()
    rows, stored = sum(map(sum, runs)), sum(count for _, count in runs)
    length = ROW * max(rows + pick(2, -1), 0) + pick(ROW - 1, 0) // (unit := pick(3, 0) + 1) * unit
    words = [len(runs) | width << 24, *(skipped | count << 16 for skipped, count in runs)]
    blocks = stored // width if width else 0
    words += [1 + pick(65_535, rng.choice([-1, 65_536]))] * bool(blocks)
    nbytes = ROW * (stored - blocks * width) + length % ROW
    for _ in range(blocks):
        codes, tails = pick_planes(8, 16), pick_planes(16 if width == 4 else 0, 32)
        scaling = pick(2, 3) if width == 4 else pick(0, 1)
        masks = [pick(0xFFFFFFFF, 1) for _ in range(codes[1] + tails[1])]
        words += [reference.describe(pick(255, 230), *codes, *tails, pick(1, 0), scaling), *masks]
        nbytes += 256 + 32 * (codes[0] + tails[0]) + sum(mask.bit_count() for mask in masks)
    return rng.bytes(nbytes), words, length


def mutate(rng, data, words, length):
    """Return a body and a length that differ from the given ones in a few places."""
    data, words = bytearray(data), list(words)
    for _ in range(rng.choice([1, 1, 1, 2, 4])):
        at = int(rng.integers(len(words)))
        step = int(rng.choice([1, 4, 32, ROW, rng.integers(1, 1100)]))
        match rng.integers(11):
            case 0:
                words[at] ^= 1 << int(rng.integers(32))
            case 1:
                words[at] = int(rng.choice(EDGES))
            case 2:
                words[at] += int(rng.choice([-1, 1])) << int(rng.choice(FIELDS))
            case 3:  # one field gains what another loses
                gains, loses = rng.choice(FIELDS, 2).tolist()
                words[at] += (1 << gains) - (1 << loses)
            case 4:
                words.insert(at, int(rng.choice([*words, *EDGES])))
            case 5:
                words = words[:at] + words[at + 1 :] or [0]
            case 6:
                words.insert(int(rng.integers(len(words))), words.pop(at))
            case 7:
                data = data[:-step] if rng.random() < 0.5 else data + rng.bytes(step)
            case 8:
                length = max(length + step * int(rng.choice([-1, 1])), 0)
            case 9:  # the directory runs into the start of the body
                data, words = bytearray(rng.integers(4)), words[: at + 1]
            case 10:
                data = bytearray(rng.bytes(len(data)))
        words = [word % (1 << 32) for word in words]
    body = reference.join(data, words)
    return body[: rng.integers(len(body))] if rng.random() < 0.05 else body, length


def draw_bodies(rng, width, count):
    """Yield a body with the length of its payload, and then ``count`` mutations."""
    data, words, length = (draw_valid if rng.random() < 0.3 else invent)(rng, width)
    yield reference.join(data, words), length
    for _ in range(count):
        yield mutate(rng, data, words, length)
