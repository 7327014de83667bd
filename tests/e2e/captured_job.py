"""Captures all packets of a job with a table, a pipeline and sharded experts.

``capture FOLDER OPTIONS...`` needs a network namespace of its own, and launches ``work FOLDER``.
The ranks write the bytes that must stay secret to FOLDER, and ``capture`` prints which it has seen.
"""

import fcntl
import json
import socket
import struct
import subprocess
import sys
from pathlib import Path

SIOCSIFFLAGS, IFF_UP, ETH_P_IP, SO_RCVBUFFORCE = 0x8914, 1, 0x0800, 33


def capture(folder, *options):
    sniffer = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP))
    fcntl.ioctl(sniffer, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    try:
        sniffer.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
    except PermissionError:
        sniffer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 << 20)
    sniffer.settimeout(0.2)
    launch = "launch --standalone --nproc-per-node 2 --table-servers 1 --job trial-seven".split()
    worker = "--", sys.executable, __file__, "work", folder
    job = subprocess.Popen([sys.executable, "-m", "gradsum", *launch, *options, *worker], stdout=2)
    seen = bytearray()
    while True:
        try:
            seen += sniffer.recv(1 << 17)
        except TimeoutError:
            if job.poll() is not None:
                break
    found = {path.stem: path.read_bytes() in seen for path in Path(folder).glob("*.secret")}
    print(json.dumps({"code": job.returncode, "bytes": len(seen), "readable": found}))


def work(folder):
    import torch

    import gradsum
    import gradsum.moe
    from gradsum.proto.condensing import condense, find_level
    from gradsum.proto.dtypes import CODES

    def keep_secret(name, value):
        if gradsum.rank() == 0:
            raw = value.encode() if type(value) is str else value.detach().numpy().tobytes()[-16:]
            Path(folder, f"{name}.secret").write_bytes(raw)

    gradsum.init()
    torch.manual_seed(0)
    keep_secret("job", "trial-seven")
    keep_secret("table name", "patient_ids")
    table = gradsum.HostedEmbedding("patient_ids", 1000, 8, optimizer="adagrad", lr=0.1)
    keep_secret("row", table(torch.arange(4)))

    gradient = (torch.randn(4096) + gradsum.rank()).bfloat16().float()
    payload = gradient.numpy().tobytes()
    sent = bytes(condense(payload, CODES["float32"], 2, find_level(True)) or payload)
    keep_secret("gradient as it is sent", torch.tensor(list(sent[:16]), dtype=torch.uint8))
    gradsum.push_pull(gradient, name="gradient", average=False)

    model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(3)))
    inputs = torch.randn(4, 16)
    keep_secret("activation", model[:2](inputs))
    pipe = gradsum.Pipeline(
        model,
        lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        example=(inputs, inputs),
        loss_fn=torch.nn.functional.mse_loss,
        cut=[2],
        microbatches=1,
    )
    pipe.step(inputs, inputs)
    keep_secret("moved weight", model[1].weight)
    pipe.rebalance(0, cut=[1])

    experts = gradsum.moe.MoELayer(256, 2, intermediate_size=8)
    layer = torch.nn.ModuleDict({"diagnosis_experts": experts})
    gradsum.moe.shard(layer)
    keep_secret("layer name", "diagnosis_experts")
    torch.manual_seed(gradsum.rank())
    tokens = torch.randn(5000, 256)  # more than travels with the description of a collective
    keep_secret("token", tokens[100])
    layer["diagnosis_experts"](tokens).sum().backward()
    gradsum.shutdown()


if __name__ == "__main__":
    {"capture": capture, "work": work}[sys.argv[1]](*sys.argv[2:])
