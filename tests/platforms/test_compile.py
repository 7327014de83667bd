"""The C extension compiles for other processors."""

import shutil
import sys

import pytest

from tests.kernels.payloads import needs_kernels
from tests.platforms.building import CROSS_COMPILER, build_extension
from tests.support.launch import run

pytestmark = needs_kernels


@pytest.mark.skipif(not shutil.which(CROSS_COMPILER), reason="see install.sh")
def test_aarch64_has_no_warning(tmp_path):
    library = build_extension(CROSS_COMPILER, tmp_path)
    assert library.read_bytes()[18] == 183  # EM_AARCH64


@pytest.mark.fresh
def test_nothing_depends_on_the_headers_of_x86(tmp_path):
    (tmp_path / "mm_malloc.h").touch()  # through it, x86 alone gets <stdlib.h>
    build_extension("cc", tmp_path, "-O0")
    done = run([sys.executable, "-c", "import _native"], PYTHONPATH=str(tmp_path))
    assert (done.returncode, done.stderr) == (0, "")
