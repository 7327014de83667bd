"""Cases for ``--compare-all``. Under torchrun they train in the same way."""

import os
import re
from unittest import mock

import deepspeed
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from gradsum.worker.data_parallel.backend import comparison_core
from gradsum.worker.data_parallel.backend.comparison_core import Path
from gradsum.worker.steps.traffic import traffic
from tests.cuda.cases.common import (
    BF16,
    DEVICE,
    WIDTH,
    compute_loss,
    make_batch,
    make_model,
    within,
)
from tests.frameworks.sharded_model import read_history
from tests.gpu import compared_checks as checks
from tests.support.comparison import get_comparison

IS_COMPARED = "GRADSUM_COMPARE_ALL" in os.environ
STEPS = 33


def alternate():
    """Switch paths within the passes of all later cases."""
    checks.lease_paths("sssbb").start()


def forms():
    if IS_COMPARED:
        checks.check_forms(DEVICE)
        checks.check_chain(DEVICE)
        with checks.expect_diverted():
            checks.check_coalesced(DEVICE, names_device=True)


def _let_nccl_win(train):
    """Run a whole comparison. ``train`` calls its argument after each step."""
    carried = [traffic.carried]
    with mock.patch.object(comparison_core, "choose_path", lambda _: Path.BACKEND):
        values = train(lambda: carried.append(traffic.carried))
    if IS_COMPARED:
        paths = "".join("s" if nbytes else "b" for nbytes in torch.tensor(carried).diff())
        # ZeRO gathers after its optimizer's step, and so switches within the script's step.
        assert re.fullmatch("s{11,12}b{5,6}s{7,8}b{8,9}", paths), paths
        assert [count for *_, count in get_comparison()._samples] == [1] * 18
        assert checks.measure_cache() == 0
    return values


def _train_zero(stage):
    model = make_model(layers=2)
    groups = [{"params": block.parameters()} for block in model]  # each has its own step()
    zero = {"stage": stage, "stage3_param_persistence_threshold": 1000}
    config = {"zero_optimization": zero, "train_micro_batch_size_per_gpu": 8}
    optimizer = torch.optim.AdamW(groups, 1e-4, eps=1e-4)
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

    def train(end_step):
        losses = []
        for _ in range(STEPS):
            loss = compute_loss(engine(make_batch()))
            engine.backward(loss)
            engine.step()
            losses.append([loss.item(), float(engine.get_global_grad_norm())])
            end_step()
        return losses

    return _let_nccl_win(train)


def zero2():
    return _train_zero(2)


def zero3():
    return _train_zero(3)


class _Adapted(torch.nn.Module):
    """A frozen layer with an adapter of LoRA."""

    def __init__(self, base):
        super().__init__()
        self.base = base
        self.down = torch.nn.Linear(WIDTH, 8, bias=False)
        self.up = torch.nn.Linear(8, WIDTH, bias=False)

    def forward(self, x):
        return self.base(x) + self.up(self.down(x))


@within(BF16)
@mock.patch.dict(os.environ)  # the arguments leave variables for Accelerate
def trainer_lora():
    arguments = TrainingArguments(
        "trainer-lora",
        max_steps=STEPS,
        learning_rate=1e-3,
        adam_epsilon=1e-4,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
        fsdp=True,
    )
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=1, **sizes))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (32, 8))]
    model.requires_grad_(False)
    attention = model.model.layers[0].self_attn
    attention.v_proj = _Adapted(attention.v_proj)
    trainer = Trainer(model, arguments, train_dataset=rows)

    def train(end_step):
        callback = TrainerCallback()
        callback.on_step_end = lambda *_, **__: end_step()
        trainer.add_callback(callback)
        trainer.train()
        return list(read_history(trainer).values())

    return _let_nccl_win(train)
