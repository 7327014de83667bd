"""Whether an outer loop may repeat a training loop, in the bytecode of this Python."""

import contextlib

import pytest

from gradsum.worker.compat.stack import is_called_in_nested_loop

LIBRARY = """
def batches():
    yield 1
    found.append(is_called_in_nested_loop(("gradsum",)))
"""
LOOP = "for batch in batches(): int(batch)"
SINGLE = [
    LOOP,
    f"try: int('1')\nexcept ValueError as error: print(error)\n{LOOP}",
    f"with nullcontext(): int('1')\n{LOOP}\nfor other in [1]: pass",
    f"for other in [1]: pass\nwith nullcontext():\n {LOOP}",
    "for batch in batches():\n with nullcontext(): int('1')\n for other in [1]: pass",
]
NESTED = [
    f"for epoch in [1]:\n {LOOP}",
    f"epoch = 0\nwhile epoch < 1:\n epoch += 1\n {LOOP}",
    f"while True:\n {LOOP}\n if found: break",
    f"for epoch in [1]:\n with nullcontext():\n  {LOOP}\n if not epoch: raise ValueError",
    f"for epoch in [1]:\n try:\n  {LOOP}\n finally: int('1')",
    "for epoch in [1]:\n for batch in batches():\n  if batch: continue\n  break",
]


@pytest.mark.parametrize("script", SINGLE + NESTED)
def test_only_loops_count_and_no_exception_handlers(script):
    found = []
    library = {"__name__": "gradsum", "is_called_in_nested_loop": is_called_in_nested_loop}
    exec(LIBRARY, library)
    library["found"] = found
    names = {"batches": library["batches"], "found": found, "nullcontext": contextlib.nullcontext}
    exec(script, names)
    assert found == [script in NESTED]
