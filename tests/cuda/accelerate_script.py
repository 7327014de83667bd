"""Trains with a plain ``Accelerator()``, and records what the launcher's file has made of it."""

import json
from pathlib import Path

import torch
from accelerate import Accelerator

accelerator = Accelerator()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8))
dtypes = set()
model[0].register_forward_hook(lambda module, inputs, output: dtypes.add(str(output.dtype)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.randn(32, 8), batch_size=4)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
losses = []
for batch in loader:
    with accelerator.accumulate(model):
        loss = model(batch.bfloat16()).float().square().mean()
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    losses.append(loss.item())
record = {
    "model": type(model).__name__,
    "dtypes": sorted(dtypes),
    "accumulation": accelerator.gradient_accumulation_steps,
    "losses": losses,
}
Path(f"{accelerator.process_index}.json").write_text(json.dumps(record))
accelerator.end_training()
