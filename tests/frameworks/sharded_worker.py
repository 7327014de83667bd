"""FSDP2, FSDP1 and a sharded optimizer on CPUs, as scripts for torchrun use them."""

from functools import partial

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import fsdp
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

from tests.frameworks.sharded_jobs import reset_counts, run_cases
from tests.frameworks.sharded_model import RATE, STEPS, Block, Model, make_batch


def shard(model, reduce_dtype=None, **options):
    policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, reduce_dtype)
    for module in (*model.blocks, model):
        fsdp.fully_shard(module, mp_policy=policy, **options)
    return model


def make_optimizer(model):
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], RATE)


def take_steps(model, optimizer, steps=range(STEPS)):
    for step in steps:
        optimizer.zero_grad()
        model(**make_batch(step))["loss"].backward()
        optimizer.step()


def read_shards(model):
    """Return the gradients too, since Adam's steps hide their scale."""
    trained = [p for p in model.parameters() if p.requires_grad]
    assert all(p.grad.to_local().any() for p in trained)
    return [t.detach().to_local().clone() for p in trained for t in (p, p.grad)]


def train(model):
    take_steps(model, make_optimizer(model))
    return read_shards(model)


def train_wrapped(wrap):
    model = Model()
    model.blocks = torch.nn.Sequential(*map(wrap, model.blocks))
    return train(shard(model))


def accumulate():
    model = shard(Model())
    optimizer = make_optimizer(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        for part in range(3):
            model.set_requires_gradient_sync(part > 0)
            model(**make_batch(3 * step + part))["loss"].backward()
        assert torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1).full_tensor() > 0.1
        optimizer.step()
    return read_shards(model)


def evaluate():
    model, losses = shard(Model()), []
    optimizer = make_optimizer(model)
    for step in range(STEPS):
        take_steps(model.train(), optimizer, [step])
        with torch.inference_mode() if step % 2 else torch.no_grad():
            losses.append(model.eval()(**make_batch(STEPS))["loss"].item())
    assert len(set(losses)) == STEPS
    return [*read_shards(model), losses]


def divide_by_factor():
    model = shard(Model(), torch.float32)
    for block in model.blocks:
        block.set_gradient_divide_factor(8.0)
        # Gloo has no PREMUL_SUM, so the reference adds and divides.
        block.set_force_sum_reduction_for_comms(dist.group.WORLD.name() == "gloo")
    return train(model)


def resume(save):
    """Train on during a save. Then go back to it, with later weights in the cache."""
    model, folder = shard(Model()), save.__name__
    optimizer = make_optimizer(model)

    def read_state():
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    take_steps(model, optimizer, range(2))
    # Two threads must not share a group of Gloo.
    saving = save(read_state(), checkpoint_id=folder, process_group=dist.new_group(backend="gloo"))
    take_steps(model, optimizer, range(2, STEPS))
    if save is dcp.async_save:
        saving.result()
    uninterrupted, state = read_shards(model), read_state()
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(
        model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
    )
    take_steps(model, optimizer, range(2, STEPS))
    torch.testing.assert_close(read_shards(model), uninterrupted, rtol=0, atol=0)
    return uninterrupted


def gather_full_tensors():
    model = Model()
    whole = [p.detach().clone() for p in model.parameters()]
    for p in 3 * list(shard(model).parameters()):  # after other cases, these could be saves
        p.detach().full_tensor().clone()
    reset_counts()
    for _ in range(STEPS):
        gathered = [p.detach().full_tensor().clone() for p in model.parameters()]
        torch.testing.assert_close(gathered, whole, rtol=0, atol=0)
    return gathered


def train_lora():
    import peft

    config = peft.LoraConfig(r=2, target_modules=["up", "down"])
    return train(shard(peft.get_peft_model(Model(), config)))


def train_fsdp1(**options):
    model = fsdp.FullyShardedDataParallel(
        Model(),
        auto_wrap_policy=ModuleWrapPolicy([Block]),
        mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
        device_id=torch.device("cpu"),
        **options,
    )
    take_steps(model, torch.optim.SGD(model.parameters(), 0.01))
    with model.summon_full_params(model):
        return [p.detach().clone() for p in model.parameters()]


class ShardedMomentum(torch.optim.Optimizer):
    """Makes nanochat's calls: all reductions start at once, and each update starts a gather."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        parameters, gathers = self.param_groups[0]["params"], []
        for p, gradient, work in [self._start_average(p) for p in parameters]:
            self._wait(work)
            momentum = self.state[p].setdefault("momentum", torch.zeros_like(gradient))
            own = p if p.ndim == 1 else p.view(dist.get_world_size(), -1)[dist.get_rank()]
            own.sub_(momentum.lerp_(gradient, 0.1), alpha=0.01)
            if own is not p:
                gathers.append(dist.all_gather_into_tensor(p.view(-1), own, async_op=True))
        torch.futures.wait_all([work.get_future() for work in gathers])

    def _start_average(self, p):
        options = {"op": dist.ReduceOp.AVG, "async_op": True}
        if p.ndim == 1:
            return p, p.grad, dist.all_reduce(p.grad, **options)
        part = p.new_empty(p.numel() // dist.get_world_size())
        return p, part, dist.reduce_scatter_tensor(part, p.grad.view(-1), **options)

    def _wait(self, work):
        """Gloo's reduce-scatter has no future."""
        (work if dist.group.WORLD.name() == "gloo" else work.get_future()).wait()


def train_sharded_optimizer():
    model = Model()
    take_steps(model, ShardedMomentum(model.parameters()))
    return model.state_dict()


CASES = {
    "fsdp2": lambda: train(shard(Model())),
    "float32_sums": lambda: train(shard(Model(), torch.float32)),
    "kept_weights": lambda: train(shard(Model(), reshard_after_forward=False)),
    "recomputation": partial(train_wrapped, checkpoint_wrapper),
    "compile": partial(train_wrapped, partial(torch.compile, backend="aot_eager", fullgraph=True)),
    "accumulation": accumulate,
    "evaluation": evaluate,
    "divide_factor": divide_by_factor,
    "save": partial(resume, dcp.save),
    "async_save": partial(resume, dcp.async_save),
    "full_tensor": gather_full_tensors,
    "lora": train_lora,
    "fsdp1": train_fsdp1,
    "fsdp1_original_parameters": partial(train_fsdp1, use_orig_params=True),
    "sharded_optimizer": train_sharded_optimizer,
}

if __name__ == "__main__":
    dist.init_process_group("gloo")
    run_cases(CASES)
