"""A loop with autosave and a global batch, which ends at the first step after the file "finish"."""

import os

import torch
from spot_records import end_step, is_finishing, reach, report
from torch.distributed.fsdp import fully_shard

import gradsum


class SavedPart:
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        reach("join")


report("start")
gradsum.torch.init_node_group()
reach("load")
torch.manual_seed(0)
data = torch.randn(240, 8)
layer = torch.nn.Linear(8, 2)
wrap = fully_shard if "SPOT_FSDP" in os.environ else torch.nn.parallel.DistributedDataParallel
model = gradsum.torch.attach(wrap(layer))
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
optimizer.register_state_dict_pre_hook(lambda _: reach("save"))  # also for a node that joins
loader = torch.utils.data.DataLoader(data, batch_size=2, sampler=gradsum.ElasticSampler(data))
parts = {"model": model, "optimizer": optimizer, "sampler": loader.sampler, "part": SavedPart()}
state = gradsum.State(**parts)
state.autosave("output", every=10)


def train():
    for _ in state.epochs(10_000):
        for batch in state.batches(loader, global_batch=12):
            optimizer.zero_grad()
            for inputs in batch:
                batch.scale_loss((model(inputs) - inputs[:, :1]).square().mean()).backward()
            optimizer.step()
            end_step(state.step + 1)
            if state.step % 5 == 0:
                reach("evaluation")
            if gradsum.push_pull(torch.tensor([float(is_finishing())]), name="finish").item():
                return


train()
report("end", weights=getattr(layer.weight, "full_tensor", layer.weight.detach)().tolist())
