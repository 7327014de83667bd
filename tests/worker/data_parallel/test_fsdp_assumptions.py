"""Whatever a later release changes in FSDP2, late sums give the bits of sums that come at once.

One process plays a rank of four, and the sums are made up. With a GPU, the models are there.
"""

import gc
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from gradsum.worker.compat.fsdp_reduce import find_fsdp_conversion
from gradsum.worker.data_parallel.fsdp import deferred_shards
from gradsum.worker.data_parallel.fsdp.deferred_shards import DeferredShards
from gradsum.worker.data_parallel.fsdp.guarded_gradients import peek_shard
from gradsum.worker.data_parallel.fsdp.obstacles import describe_hook
from tests.support.fsdp_edits import edit_fsdp

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
PATHS = ["scatter", "all_reduce", "hook"]
FORMS = {  # the dtypes of the parameters and of the sums, and the divisor
    "views": (torch.float32, torch.float32, None),
    "divided": (torch.float32, torch.float32, 3.0),
    "widened": (torch.float32, torch.bfloat16, 3.0),
    "narrowed": (torch.bfloat16, torch.float32, None),
}


@pytest.fixture(scope="module")
def meshes():
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=3, world_size=4)
    flat = dist.init_device_mesh(DEVICE, (4,))
    hybrid = dist.init_device_mesh(DEVICE, (2, 2), mesh_dim_names=("replicas", "shards"))
    yield {"scatter": flat, "all_reduce": hybrid, "hook": flat}
    dist.destroy_process_group()


class Model:
    """A sharded module whose sums are late if they can be, or else come at once without gradsum."""

    def __init__(self, meshes, path, form, is_late=True, first=0.0):
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        dtype, reduce_dtype, divisor = FORMS[form]
        # This rank's shards are padded, and one is empty.
        self.module = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 7), nn.Linear(7, 1))
        self.module.to(DEVICE, dtype)
        policy = MixedPrecisionPolicy(reduce_dtype=reduce_dtype)
        fully_shard(self.module, mesh=meshes[path], mp_policy=policy)
        if divisor:
            self.module.set_force_sum_reduction_for_comms(True)
            self.module.set_gradient_divide_factor(divisor)
        if path == "hook":
            self.module.set_all_reduce_hook(partial(self._sum, "hook"))
        self.reasons = set()
        self.sums = []  # what add_sum() has returned
        self.on_sum = lambda late: None
        self._shards = DeferredShards(explain=self.reasons.add) if is_late else None
        self._path = path
        self._first = first
        self._inputs = torch.ones(2, 8, dtype=dtype, device=DEVICE)

    def _sum(self, path, buffer):
        if path != self._path:
            buffer.zero_()
            return
        turn = len(self.sums)
        values = torch.randn(len(buffer), generator=torch.Generator().manual_seed(turn))
        if turn == 0 and self._first is not None:
            values.fill_(self._first)
        if turn == 3:
            values[:5] = torch.tensor([torch.inf, -torch.inf, torch.nan, 3e38, -0.0])
        values = values.to(buffer)
        writes = [partial(lambda memory, _, sums: memory.copy_(sums), buffer.data.fill_(5))]
        late = None
        if self._shards is None:
            writes[0](0, values)
        else:
            conversion = describe_hook() if path == "hook" else find_fsdp_conversion()
            conversion = conversion._replace(is_scatter=path == "scatter")
            redirect = (lambda write: writes.append(write) or 0) if path == "scatter" else None
            late = self._shards.add_sum(
                self.module, buffer, lambda: writes.pop()(0, values), conversion, redirect
            )
            writes[:-1] = []
        self.sums.append(late)
        self.on_sum(late)

    def run_pass(self):
        def scatter(output=None, *args, **kwargs):
            self._sum("scatter", kwargs.get("output_tensor", output))

        def all_reduce(tensor, *args, **kwargs):
            self._sum("all_reduce", tensor)

        scatters = dict.fromkeys(("reduce_scatter_tensor", "reduce_scatter_single"), scatter)
        with mock.patch.multiple(dist, create=True, all_reduce=all_reduce, **scatters):
            self.module(self._inputs).sum().backward()
        found = torch.cat([p.grad.to_local().flatten() for p in self.module.parameters()])
        return list(map(repr, found.tolist()))  # which tells the zeros apart, but not the NaNs

    def train(self):
        """Return the gradients of a first pass, of a new one, and of two that add to that."""
        found = [self.run_pass()]
        self.module.zero_grad()
        return found + [self.run_pass() for _ in range(3)]

    @property
    def overlaps(self):
        return [late is not None for late in self.sums]


def compare(meshes, path, form, reason=None, **options):
    """Require the bits of plain torch, and either full overlap or none and one reason."""
    model = Model(meshes, path, form, **options)
    assert model.train() == Model(meshes, path, form, is_late=False, **options).train()
    assert model.overlaps == [False] + 3 * [reason is None], model.reasons
    assert [reason in each for each in model.reasons] == [True] * bool(reason), model.reasons


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("first", [None, 0.0, torch.nan], ids=["usual", "zeros", "overflow"])
def test_this_torch_overlaps_from_the_second_pass_on(meshes, path, form, first):
    compare(meshes, path, form, first=first)


DIVISION = r"_div_if_needed\(reduce_output, postdivide_factor\)"
ADDITION = r"(\S+)\.grad\._local_tensor \+= (\w+)"
STORE = r"to_sharded_dtensor\(\s*(\w+)\s*\)"
VALUES = "computes other gradients"
LAYOUT = "stores them in a way"


def divide(code):
    return [(DIVISION, code)]


def after_division(code):
    return [(DIVISION, rf"\g<0>; {code}")]


def add(code):
    return [(ADDITION, code)]


def rename(name):
    return [(rf"(?<![.\w]){name}\b", f"new_{name}")]


EDITS = {  # the form, the changes, and a part of the reason to block, if any
    "divides out of place": ("widened", divide("reduce_output = reduce_output / 3"), LAYOUT),
    "divides after the cast": (
        "widened",
        divide("reduce_output.mul_(1); reduce_output = reduce_output.float() / 3"),
        VALUES,
    ),
    "scales in the cast": ("narrowed", after_division("reduce_output = reduce_output / 2"), VALUES),
    "scales in place": ("views", after_division("reduce_output.mul_(0.5)"), LAYOUT),
    "scales its data": ("views", after_division("reduce_output.data.mul_(0.5)"), VALUES),
    "multiplies by the reciprocal": (
        "divided",
        # A real GPU multiplies anyway, so there the reciprocal is one bit too small.
        divide(f"reduce_output.mul_({1 / 3 if DEVICE == 'cpu' else 0.3333333})"),
        VALUES,
    ),
    "divides before the sum": ("divided", divide("pass"), LAYOUT),
    "divides and adds in one": (
        "narrowed",
        add(r"\1.grad._local_tensor.add_(\2, alpha=0.5)"),
        VALUES,
    ),
    "adds in another dtype": (
        "divided",
        add(r"\1.grad._local_tensor += \2.bfloat16()"),
        VALUES,
    ),
    "rounds the sum of both": (
        "divided",
        add(r"\1.grad._local_tensor.add_(\2).copy_(\1.grad._local_tensor.half())"),
        VALUES,
    ),
    "adds out of place": (
        "widened",
        add(r"\1.grad._local_tensor = \1.grad._local_tensor + \2"),
        None,
    ),
    "adds DTensors": (
        "widened",
        add(r"\1.grad = \1.grad + fsdp_param.to_sharded_dtensor(\2)"),
        None,
    ),
    "replaces NaN": (
        "narrowed",
        after_division("reduce_output = reduce_output.nan_to_num()"),
        VALUES,
    ),
    "clamps": (
        "narrowed",
        after_division("reduce_output = reduce_output.clamp(-1e9, 1e9)"),
        VALUES,
    ),
    "drops the sign of zero": (
        "narrowed",
        after_division("reduce_output = reduce_output + 0"),
        VALUES,
    ),
    "clones its views": ("views", [(STORE, r"to_sharded_dtensor(\1.clone())")], LAYOUT),
    "clones its casts": ("widened", [(STORE, r"to_sharded_dtensor(\1.clone())")], None),
    "reverses the buffer": (
        "narrowed",
        after_division("reduce_output = reduce_output.flip(0)"),
        VALUES,
    ),
    "shifts the buffer": (
        "narrowed",
        after_division("reduce_output = reduce_output.roll(1)"),
        VALUES,
    ),
    "logs a norm": ("views", after_division("reduce_output.norm()"), "reads each sum at once"),
    "calls no hooks": ("widened", [('"_post_accumulate_grad_hooks"', '"gone"')], LAYOUT),
    "has another collective": (
        "views",
        after_division("dist.barrier()"),
        "has failed with AttributeError",
    ),
    "renames a local that is not read": ("widened", rename("post_reduce_stream"), None),
    **{
        f"renames {name}": ("widened", rename(name), f"cannot find the variable {name}")
        for name in ("postdivide_factor", "all_reduce_hook", "reduce_scatter_comm", "fsdp_params")
    },
    "renames the partial sum": ("widened", rename("partial_reduce_output"), None),
    "renames the gradients": ("widened", rename("unsharded_grads"), "argument"),
}


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("edit", EDITS)
def test_an_edit_keeps_the_bits(meshes, path, edit):
    form, changes, reason = EDITS[edit]
    with edit_fsdp(*changes):
        compare(meshes, path, form, reason)


@pytest.mark.parametrize("path", ["scatter", "all_reduce"])
def test_a_renamed_function_blocks(meshes, path):
    with edit_fsdp(name="reduce_gradients"):
        compare(meshes, path, "widened", "cannot find the function foreach_reduce")


@pytest.mark.skipif(DEVICE == "cpu", reason="needs streams")
@pytest.mark.parametrize("path", PATHS)
def test_a_read_on_another_stream_blocks(meshes, path):
    code = """side = torch.cuda.Stream()
        side.wait_stream(post_reduce_stream)
        with torch.cuda.stream(side):
            reduce_output.clone()
        post_reduce_stream.wait_stream(side)"""
    with edit_fsdp(*after_division(code)):
        compare(meshes, path, "widened", "another stream")


@pytest.mark.parametrize("path", PATHS)
def test_the_trial_finds_what_happens_only_to_real_parameters(meshes, path):
    transposed = r"to_sharded_dtensor(\1.t().reshape(\1.shape).clone())"
    with edit_fsdp((STORE, transposed)):
        compare(meshes, path, "widened", VALUES, first=None)


def test_a_dtensor_that_is_read_past_its_guard_blocks(meshes):
    from torch.distributed.tensor import DTensor

    with mock.patch.object(DTensor, "to_local", peek_shard):
        compare(meshes, "scatter", "widened", "can be read without gradsum noticing")


def test_a_module_is_checked_once_for_each_form(meshes):
    model = Model(meshes, "scatter", "divided")
    with mock.patch.object(deferred_shards, "rehearse_sum", return_value="") as rehearse:
        model.train()
        model.module.set_gradient_divide_factor(5.0)
        model.train()
    assert rehearse.call_count == 2 and model.overlaps == 2 * [False, True, True, True]


@pytest.mark.parametrize("path", PATHS)
def test_the_checks_leave_no_alias_of_the_buffer(meshes, path):
    model = Model(meshes, path, "views")
    gc.disable()  # a cycle would hold the buffer until the next collection
    try:
        model.run_pass()
        model.run_pass()
    finally:
        gc.enable()
    assert model.overlaps == [False, True] and not model.reasons


class RefuseNan(TorchDispatchMode):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten.cat.default and type(result) is torch.Tensor:
            assert not result.isnan().any()
        return result


def test_a_scripts_debugging_does_not_see_the_rehearsal(meshes):
    model = Model(meshes, "all_reduce", "divided")
    with RefuseNan():
        model.run_pass()
    model.run_pass()
    assert model.overlaps == [False, True] and not model.reasons


def test_the_checks_draw_no_random_number(meshes):
    model = Model(meshes, "all_reduce", "widened")
    state = torch.get_rng_state()
    model.run_pass()
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("path", PATHS)
def test_a_callback_sees_the_written_gradients_once(meshes, path):
    def read(late):
        seen.append(torch.cat([peek_shard(it.parameter.grad).flatten() for it in late.parts]))

    model = Model(meshes, path, "widened")
    model.run_pass()
    seen = []
    model.on_sum = lambda late: late.call_when_written(partial(read, late))
    wanted = model.run_pass()
    model.sums[-1].wait()
    assert [list(map(repr, each.tolist())) for each in seen] == [wanted]
