"""Trains until it is preempted. Arguments: ddp or fsdp, how it saves, and loader processes."""

import os
import signal
import sys
import time

import torch
from records import report, wait_for_file

import gradsum


def main():
    kind, saving, loaders = sys.argv[1:]
    signals = []
    if "handler" in saving:
        signal.signal(signal.SIGTERM, lambda *_: signals.append(True))
    gradsum.torch.init_node_group()
    model = torch.nn.Linear(2, 2)
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    gradsum.torch.attach(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    sampler = gradsum.ElasticSampler(data := range(240), shuffle=False)
    loader = torch.utils.data.DataLoader(data, 2, sampler=sampler, num_workers=int(loaders))
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler)
    if "autosave" in saving:
        state.autosave(os.environ.get("SAVED", "saved"), every=25)
    elif os.path.exists("saved"):
        gradsum.load_checkpoint("saved", model, optimizer, state=state)

    def stall_save(_):
        """Stop the second autosave between the weights and the optimizer, if the test asks."""
        if state.step == 50 and not gradsum.rank() and os.path.exists("stall"):
            os.rename("stall", "stalled")
            wait_for_file("never")

    optimizer.register_state_dict_pre_hook(stall_save)

    def describe_bias():
        """Return this rank's bias and its momentum."""
        tensors = [bias := list(model.parameters())[1], *optimizer.state.get(bias, {}).values()]
        return sorted((t.to_local() if hasattr(t, "to_local") else t).sum().item() for t in tensors)

    try:
        for _ in state.epochs(10**9):
            for samples in state.batches(loader):
                before = describe_bias()
                optimizer.zero_grad()
                model(samples[:, None].expand(-1, 2) / 240).square().mean().backward()
                optimizer.step()
                report(
                    launcher=int(os.environ["LAUNCHER"]),
                    local=torch.distributed.get_rank(),
                    step=state.step,
                    samples=samples.tolist(),
                    bias=[before, describe_bias()],
                )
                time.sleep(float(os.environ.get("PAUSE", "0.03")))
                if signals:
                    sys.exit(0)
    finally:
        if "finally" in saving:
            gradsum.save_checkpoint("saved", model, optimizer, state=state)


if __name__ == "__main__":
    main()
