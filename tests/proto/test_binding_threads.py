"""Several I/O threads of one process may load a cipher at the same time."""

import subprocess
import sys

import pytest

from gradsum.proto import kernels
from gradsum.proto.ciphers import load_aegis
from tests.support.processes import LIMIT

# cffi builds a type only once, so each attempt needs a process. The sleep in the garbage collector
# lets another thread run in the middle of that work, as a finalizer would.
SCRIPT = """
import gc, os, time
from concurrent.futures import ThreadPoolExecutor
from gradsum.proto import kernels
from gradsum.proto.ciphers import load_aegis
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.pump import bind_aegis
load_aegis()
def seal(_):
    sealer, key = Poller().create_sealer("aegis"), bytes(16)
    return sealer.unseal(key, 1, b"head", sealer.seal(key, 1, b"head", b"body")) == b"body"
for threshold in range(1, {attempts} + 1):
    if not os.fork():
        gc.collect(0)
        gc.set_threshold(threshold, 1000)
        gc.callbacks.append(lambda *_: time.sleep(1e-5))
        found = list(ThreadPoolExecutor(3).map({use}, [kernels.native] * 3))
        os._exit(0 if found == [True] * 3 else 1)
    print(os.wait()[1], flush=True)
"""


def run_attempts(use, attempts):
    script = SCRIPT.format(use=use, attempts=attempts)
    output = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=LIMIT)
    return output.split()


@pytest.mark.skipif(
    kernels.native is None or load_aegis() is None, reason="needs the C extension and aeg"
)
def test_threads_bind_aegis_at_the_same_time():
    assert run_attempts("bind_aegis", 20) == ["0"] * 20


@pytest.mark.skipif(load_aegis() is None, reason="needs aeg")
def test_threads_seal_their_first_messages_at_the_same_time():
    assert run_attempts("seal", 100) == ["0"] * 100
