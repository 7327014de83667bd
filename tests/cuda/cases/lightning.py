"""Lightning's strategies."""

import os

import lightning
import torch
from torch.utils.data import DataLoader

from tests.cuda.cases.common import BF16, SIZE, WIDTH, compute_loss, make_model, within


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model, self.values = make_model().cpu(), []

    def training_step(self, batch):
        loss = compute_loss(self.model(batch))
        self.log("loss", loss, sync_dist=True)
        self.values.append(loss.item())
        return loss

    def on_before_optimizer_step(self, optimizer):
        gradients = [each.grad for each in self.parameters() if each.grad is not None]
        self.values.append([gradient.norm().item() for gradient in gradients])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


def _fit(strategy, **options):
    gpus = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cuda",
        strategy=strategy,
        devices=gpus,
        num_nodes=SIZE // gpus,
        max_epochs=2,
        default_root_dir=f"lightning-{strategy}",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    module = Module()
    trainer.fit(module, DataLoader(torch.randn(8 * SIZE, WIDTH), batch_size=4))
    return [module.values, trainer.callback_metrics["loss"].item()]


@within(BF16)
def ddp_bf16():
    return _fit("ddp", precision="bf16-mixed")


def fsdp1():
    return _fit("fsdp")
