"""The weights of other stages cannot pass for data: in files, copies and moving averages."""

import copy
import io
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.testing import assert_close

import gradsum.moe
from gradsum.errors import GradsumError, UsageError
from gradsum.worker.calls import broadcast, pushpull
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.moe.shard import shard_model
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from gradsum.worker.model_parallel.split import guards
from gradsum.worker.tensors import foreign
from gradsum.worker.tensors.compression import Compression
from tests.support import PROCESS_LIMIT
from tests.worker.pipelines import make_points, make_sgd
from tests.worker.sharded_experts import run_ranks


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.factor = nn.Parameter(torch.tensor(2.0))

    def forward(self, x):
        return x * self.factor


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3), Scale())


MODEL, BATCHES = make_model(), make_points((6, 6, 6))


def cut(client, model, at=2, **options):
    options |= {"example": BATCHES[0], "loss_fn": F.cross_entropy, "cut": [at], "device": "cpu"}
    return Pipeline(client, model, make_sgd, **options)


@pytest.fixture(autouse=True)
def forget_warnings():
    foreign.warn_of_saved_part.cache_clear()
    guards._warn_of_expanded_zeros.cache_clear()


@pytest.fixture
def stages():
    return run_ranks(2, lambda client: cut(client, copy.deepcopy(MODEL)).model)


def through_file(value):
    torch.save(value, buffer := io.BytesIO())
    return torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)


def select_own(stage):
    return {key: t for key, t in stage.state_dict().items() if not foreign.is_foreign(t)}


def convert(function):
    return lambda model: {key: function(value) for key, value in model.state_dict().items()}


COPIES = [
    nn.Module.state_dict,
    lambda model: dict(model.named_parameters()),
    lambda model: copy.deepcopy(model.state_dict()),
    lambda model: copy.deepcopy(model).double().state_dict(),
    convert(lambda t: t.detach().cpu().clone().contiguous()),
    convert(lambda t: t.data.to(torch.float64, copy=True)),
    convert(lambda t: 0.5 * t + t / 2),
    convert(lambda t: torch.zeros_like(t).add_(t)),
    convert(lambda t: torch.empty(t.shape).copy_(t)),
    convert(lambda t: torch._foreach_mul([t, MODEL[0].bias.data], 1)[0]),
    convert(lambda t: torch.inference_mode()(lambda: t.reshape(-1).double().view_as(t))().clone()),
]


def test_only_its_own_rank_loads_a_stages_state_dict(stages):
    for take in COPIES:
        for own, other in (stages, stages[::-1]):
            for state in (take(own), through_file(take(own))):
                with pytest.raises(UsageError, match="only a placeholder"):
                    other.load_state_dict(state)
                restored = copy.deepcopy(own)
                with torch.no_grad():
                    torch._foreach_zero_(list(restored.parameters()))
                restored.load_state_dict(state)
                assert_close(select_own(restored), select_own(own), rtol=0, atol=0)
                for assign in (False, True):
                    (whole := make_model()).load_state_dict(state, strict=False, assign=assign)
                    with pytest.raises(UsageError, match="another pipeline stage"):
                        whole.float()(BATCHES[0][0])


def test_the_expanded_zeros_of_earlier_files_are_still_skipped(stages):
    state = {key: torch.zeros(()).expand(value.shape) for key, value in MODEL.state_dict().items()}
    stages[0].load_state_dict(state | {"0.weight": torch.ones(4, 4), "0.bias": torch.ones(4)})
    assert stages[0][0].weight.sum() == 16


def test_a_foreign_weight_cannot_be_run_or_exported(stages):
    layer = stages[1][0]
    for use in (
        lambda: F.linear(torch.ones(4, 4), layer.weight),
        lambda: F.linear(torch.ones(2, 4), layer.weight),
        lambda: pytest.importorskip("safetensors.torch").save({"w": layer.weight.contiguous()}),
    ):
        with pytest.raises(UsageError, match="(?s)0.weight.*full_state_dict"):
            use()
    stripped = nn.Linear(4, 4)
    stripped.weight.data = layer.weight.data.clone()
    assert stripped.weight.isnan().all()
    layer.weight.data = torch.ones(4, 4)
    assert repr(layer.weight) == "ForeignTensor([4, 4], from '0.weight')"


flatten = nn.utils.parameters_to_vector


def fill_buffer(ps):
    buffer = torch.ones(36)
    for part, p in zip(buffer.split([p.numel() for p in ps]), ps, strict=True):
        part.copy_(p.flatten())


def assign_slice(ps):
    torch.ones(20)[:16] = ps[0].flatten()


READS = [
    flatten,
    fill_buffer,
    assign_slice,
    lambda ps: sum(p.pow(2).sum() for p in ps),
    lambda ps: ps[0].data.norm(),
    lambda ps: ps[0].detach().cpu().double().abs().max(),
    lambda ps: torch._foreach_norm(ps),
    lambda ps: torch._foreach_max(ps),
    lambda ps: torch._foreach_abs(ps)[0].mean(),
    lambda ps: nn.utils.parameters_to_vector(copy.deepcopy(ps)),
    lambda ps: torch.stack([ps[0], ps[0]]),
    lambda ps: ps[0].isfinite().all(),
    lambda ps: (ps[0] == 0).count_nonzero(),
    lambda ps: ps[0].equal(ps[0]),
    lambda ps: torch.allclose(ps[0], torch.ones(4, 4)),
    lambda ps: ps[0].T @ torch.ones(4),
    lambda ps: torch.einsum("ij,ij", ps[0], ps[0]),
    lambda ps: torch.linalg.svdvals(ps[0]),
    lambda ps: ps[0].histc(4),
    lambda ps: ps[0].sort(),
    lambda ps: torch.ones(4)[ps[1] > 0],
    lambda ps: torch.sum(ps[0], 0, out=torch.empty(4)),
    lambda ps: ps[0][0, 0].item(),
    lambda ps: float(ps[1][0]),
    lambda ps: bool(ps[1][0] > 0),
    lambda ps: ps[1].tolist(),
    lambda ps: ps[1].detach().numpy(),
    lambda ps: np.asarray(ps[1].data),
    lambda ps: torch.from_dlpack(ps[1].data),
    lambda ps: torch.zeros(4).add_(ps[1]).sum(),
    lambda ps: torch.add(ps[1], 1, out=torch.empty(4)).sum(),
    lambda ps: torch.where(torch.ones(4) > 0, ps[1], 0).sum(),
    lambda ps: ps[3].add_(ps[1][:3]),
    lambda ps: torch.distributed.all_reduce(ps[1].clone()),
]


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_every_read_reduction_and_concatenation_is_refused(stages, mode):
    for read in READS:
        with mode(), pytest.raises(UsageError, match=r"(?s)'0\.(weight|bias)'.*full_state_dict"):
            read(list(stages[1].parameters()))
    assert_close(stages[1][2].state_dict(), MODEL[2].state_dict())


def test_a_stage_is_printed_counted_converted_and_initialized(stages):
    stage = stages[1]
    assert str(stage) == str(MODEL)
    assert "ForeignTensor([4], from '0.bias')" in str(stage.state_dict())
    assert sum(p.numel() for p in stage.parameters() if p.requires_grad) == 36
    assert sum(p.nbytes for p in stage.double().to("cpu").parameters()) == 36 * 8
    weight = stage[0].weight
    assert not weight.is_pinned() and weight.is_floating_point() and len(weight) == 4
    assert_close(torch.zeros_like(weight), torch.zeros(4, 4).double())
    assert_close(torch.ones(2).to(weight), weight.new_ones(2))
    assert_close(torch.ones(16).view_as(weight), torch.ones(4, 4))
    stage[0].reset_parameters()
    weight.data.zero_().clamp_(-1, 1).copy_(torch.ones(4, 4))
    stage.requires_grad_(False).zero_grad()
    assert foreign.is_foreign(weight) and weight.untyped_storage().nbytes() == 8


def test_a_copy_receives_a_broadcast_but_is_not_summed():
    def work(client):
        ps = list(cut(client, copy.deepcopy(MODEL)).model.parameters())
        options = {"average": False, "priority": None, "compression": Compression.none}
        for inplace in (False, True):
            other = ps[2 - 2 * client.session.rank].detach().clone()
            with pytest.raises(UsageError, match="cannot read"):
                pushpull.start(client, [other], name="v", inplace=inplace, **options)
        broadcast.tensors(client, [("factor", factor := ps[-1].detach().clone())], 1)
        assert factor.item() == 2
        broadcast.parameters(client, [("bias", bias := ps[3].detach().clone())], 1)
        assert_close(bias, MODEL[2].bias.detach())

    run_ranks(2, work)


def test_values_that_arrive_through_a_state_dict_complete_a_model(stages):
    for device in ("cpu", "meta"):
        model = make_model().to(device)
        model.load_state_dict(stages[0].state_dict(), assign=True)
        for key, value in model.state_dict().items():
            value.copy_(MODEL.state_dict()[key])
        assert_close(model(BATCHES[0][0]), MODEL(BATCHES[0][0]))


def test_an_earlier_average_gets_the_integer_buffers_of_other_stages():
    whole = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 3), nn.BatchNorm1d(3))

    def work(client):
        average = copy.deepcopy(whole)
        pipe = cut(client, copy.deepcopy(whole), microbatches=2)
        pipe.step(*BATCHES[0])
        for key, value in average.state_dict().items():
            value.copy_(pipe.model.state_dict()[key])
        return [gather_state_dict(client, each, False) for each in (average, pipe.model)]

    for found, expected in run_ranks(2, work):
        assert_close(found, expected)
        assert found["2.num_batches_tracked"] == 2


def save_as(release, stage):
    state = stage.state_dict()
    for key, value in state.items():
        if release == "0.2" and foreign.is_foreign(value):
            state[key] = torch.zeros(()).expand(value.shape)
    return through_file(state)


@pytest.mark.parametrize("release", ["0.2", "0.3"])
def test_a_stages_file_loads_before_the_same_cut_only(stages, release, tmp_path):
    files = [save_as(release, stage) for stage in stages]

    def load(rank):
        model = copy.deepcopy(MODEL)
        nn.utils.vector_to_parameters(torch.ones(36), model.parameters())
        model.load_state_dict(files[rank])
        return model

    expected = F.cross_entropy(MODEL(BATCHES[0][0]), BATCHES[0][1])
    losses = run_ranks(2, lambda c: cut(c, load(c.session.rank)).step(*BATCHES[0]))
    assert_close(losses, [expected] * 2)
    with pytest.raises(GradsumError, match="a stage without it"):
        run_ranks(2, lambda c: cut(c, load(c.session.rank), at=3))
    half = load(0).double().float()
    (again := make_model()).load_state_dict(through_file(half.state_dict()))
    for use in (
        lambda: half(torch.ones(3, 4)),
        lambda: again(torch.ones(3, 4)),
        lambda: gather_state_dict(None, half, False),
        lambda: save_checkpoint(None, tmp_path, {"model": half}),
        lambda: run_ranks(1, lambda client: broadcast.parameters(client, half.state_dict())),
        lambda: pytest.importorskip("safetensors.torch").save(half.state_dict()),
    ):
        with pytest.raises(GradsumError, match=r"2\.(weight|bias)"):
            use()
    half.load_state_dict(MODEL.state_dict())
    assert_close(half(BATCHES[0][0]), MODEL(BATCHES[0][0]))


RESUME = """
import sys, torch, gradsum
gradsum.init(world_size=1)
model = torch.nn.Sequential(torch.nn.Linear(4, 4))
model.load_state_dict(torch.load(sys.argv[1], map_location="cpu"), strict=False)
print(model[0].weight)
"""


def test_a_new_process_recognizes_a_stages_file(stages, tmp_path):
    torch.save(stages[1].state_dict(), file := tmp_path / "stage.pt")
    output = subprocess.check_output(
        [sys.executable, "-c", RESUME, file], text=True, timeout=PROCESS_LIMIT
    )
    assert output == "ForeignTensor([4, 4], from '0.weight')\n"


def test_expanded_zeros_of_unknown_origin_load_with_a_warning(stages, caplog):
    zeroed = MODEL.state_dict()
    zeroed["0.bias"] = torch.zeros(()).expand(4)
    make_model().load_state_dict(zeroed)
    assert "one expanded zero" not in caplog.text
    (model := make_model()).load_state_dict(dict(save_as("0.2", stages[0])))
    assert not model(BATCHES[0][0]).any() and "one expanded zero" in caplog.text


@pytest.mark.parametrize("options", [{}, {"expert": lambda: nn.Linear(4, 4)}])
def test_saving_some_experts_warns(options, caplog):
    whole = gradsum.moe.MoE(4, num_experts=2, **options)

    def work(client):
        shard_model(client, model := copy.deepcopy(whole))
        return model, gather_state_dict(client, model, False)

    (model, weights), _ = run_ranks(2, work)
    through_file(weights)
    assert "saving only" not in caplog.text
    through_file({"model": model.state_dict()})
    assert "saving only this rank's part" in caplog.text


def test_a_stages_state_dict_is_broadcast_among_its_holders():
    def work(client):
        options = {"example": BATCHES[0], "loss_fn": F.cross_entropy, "cut": [2], "stages": 2}
        pipe = Pipeline(client, copy.deepcopy(MODEL), make_sgd, device="cpu", **options)
        for value in pipe.model.state_dict().values():
            value.add_(pipe.replica)
        broadcast.parameters(client, pipe.model.state_dict())
        return select_own(pipe.model)

    found = run_ranks(4, work)
    assert_close(found[2:], found[:2], rtol=0, atol=0)
    assert_close(found[3]["2.weight"], MODEL[2].weight)


def update_by_hand(average, model):
    for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
        mean.data.mul_(0.6).add_(parameter.data, alpha=0.4)


def update_by_assignment(average, model):
    for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
        mean.data = 0.6 * mean.data + 0.4 * parameter.data


@torch.no_grad()
def update_by_lists(average, model):
    means = list(average.parameters())
    changes = torch._foreach_sub(list(model.parameters()), means)
    torch._foreach_add_(means, changes, alpha=0.4)


def update_by_state_dict(average, model):
    for key, value in average.module.state_dict().items():
        value.copy_(0.6 * value + 0.4 * model.state_dict()[key])


@pytest.mark.parametrize("is_early", [True, False])
def test_moving_averages_of_a_pipeline_are_those_of_one_process(is_early, tmp_path):
    updates = AveragedModel.update_parameters, update_by_hand, update_by_state_dict
    updates += (update_by_assignment, update_by_lists)

    def make_averages(model):
        return [AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.6)) for _ in updates]

    def train(model, step, averages):
        for batch in BATCHES:
            step(*batch)
            for update, average in zip(updates, averages, strict=True):
                update(average, model)

    def work(client):
        early = make_averages(model := copy.deepcopy(MODEL))
        pipe = cut(client, model)
        train(model, pipe.step, averages := early if is_early else make_averages(model))
        with pytest.raises(UsageError, match="another pipeline stage"):
            averages[0](BATCHES[0][0])
        save_checkpoint(client, tmp_path, {"model": model, "average": averages[0]})
        found = [gather_state_dict(client, each.module, False) for each in averages]
        if is_early:
            averages[0].module.load_state_dict(found[0])
            assert_close(averages[0](BATCHES[0][0]), expected[0](BATCHES[0][0]))
        else:
            foreign = averages[0].module[2 - 2 * client.session.rank].weight
            assert foreign.untyped_storage().nbytes() == 4
        return found

    def step_alone(inputs, targets):
        optimizer.zero_grad()
        F.cross_entropy(whole(inputs), targets).backward()
        optimizer.step()

    optimizer = make_sgd((whole := make_model()).parameters())
    train(whole, step_alone, expected := make_averages(whole))
    for found in run_ranks(2, work):
        assert_close(found, [each.module.state_dict() for each in expected])
    load_checkpoint(None, tmp_path, {"average": (loaded := make_averages(make_model())[0])})
    assert_close(loaded.state_dict(), expected[0].state_dict())


@pytest.mark.parametrize("options", [{}, {"expert": lambda: nn.Linear(4, 4)}])
def test_an_average_made_before_sharding_keeps_each_expert(options, caplog):
    whole = gradsum.moe.MoE(4, num_experts=2, **options)

    def work(client):
        average = AveragedModel(model := copy.deepcopy(whole))
        shard_model(client, model)
        for _ in range(2):
            average.update_parameters(model)
        return gather_state_dict(client, average.module, False)

    for found in run_ranks(2, work):
        assert_close(found, whole.state_dict())
    assert ("If it is a moving average of this one, shard it too" in caplog.text) == bool(options)
