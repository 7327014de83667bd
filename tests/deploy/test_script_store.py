"""Under ``gradsum run``, a script may choose the port of torch's store."""

from gradsum.proto.transport.ports import find_lasting_port
from tests.support.daemons import START, Daemons

SCRIPT = """
import os, socket, sys, time, torch, torch.distributed as dist
rank, (first, second, third) = int(os.environ["RANK"]), sys.argv[1:]
own = dist.TCPStore("127.0.0.1", int(third), 2, rank == 0)
agent, url = os.environ["MASTER_PORT"], f"tcp://127.0.0.1:{second}"
while rank and socket.socket().connect_ex(("127.0.0.1", int(first))):
    time.sleep(0.05)  # so that this rank finds the first port taken
for port, method in (first, None), (agent, url), (third, None), (agent, None):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
    dist.init_process_group("gloo", method, rank=rank, world_size=2)
    dist.all_reduce(total := torch.ones(1))
    assert os.environ["TORCHELASTIC_USE_AGENT_STORE"] == "True"
    print(f"{dist.group.WORLD.name()} {total.item()}")
    dist.destroy_process_group()
"""


def test_ranks_meet_on_any_port_and_torchruns_store_stays(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    port, *ports = (str(find_lasting_port()) for _ in range(4))
    job = Daemons(tmp_path, GLOO_SOCKET_IFNAME="lo")
    try:
        words = f"run --standalone --nproc-per-node 2 --coordinator 127.0.0.1:{port} train.py"
        launcher = job.gradsum(*words.split(), *ports)
        assert launcher.wait(2 * START) == 0, launcher.tail
        assert launcher.out.count("gradsum 2.0") == 8
    finally:
        job.kill()
