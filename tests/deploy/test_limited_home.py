"""Jobs run where locks and renames fail, as on some network file systems."""

import sys

import pytest

from tests.support import clean_environment
from tests.support.processes import Process
from tests.support.unmodified import PATH

SITECUSTOMIZE = """
import errno, fcntl, os

def limit(function):
    def refuse(file, *args, **kwargs):
        number = file.fileno() if hasattr(file, "fileno") else file
        path = f"/proc/self/fd/{number}" if isinstance(number, int) else file
        if os.path.realpath(path).startswith(os.path.realpath(os.environ["HOME"])):
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        return function(file, *args, **kwargs)
    return refuse

os.rename, os.replace, os.link = map(limit, (os.rename, os.replace, os.link))
fcntl.flock, fcntl.lockf = limit(fcntl.flock), limit(fcntl.lockf)
"""
SCRIPT = """
import os, pathlib, torch, torch.distributed as dist

assert os.rename.__name__ == "refuse"
dist.init_process_group("gloo")
dist.all_reduce(total := torch.tensor(dist.get_rank() + 1.0))
pathlib.Path(f"sum{dist.get_rank()}").write_text(f"{dist.group.WORLD.name()} {total.item()}")
dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    "command", ["run", pytest.param("launch --override-backend", marks=pytest.mark.long)]
)
def test_keys_script_and_temporary_directory_are_in_such_a_home(tmp_path, command):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    (tmp_path / "train.py").write_text(SCRIPT)
    env = clean_environment() | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    env |= {"PYTHONPATH": f"{tmp_path}:{PATH}", "GLOO_SOCKET_IFNAME": "lo"}
    job = f"{command} --standalone --nproc-per-node 2 --keys keys -- train.py"
    for arguments in "keygen keys", job:
        words = [sys.executable, "-m", "gradsum", *arguments.split()]
        code, out, err = Process(arguments, words, tmp_path, env).finish(300)
        assert code == 0, out + err
    assert [(tmp_path / f"sum{rank}").read_text() for rank in range(2)] == ["gradsum 3.0"] * 2
