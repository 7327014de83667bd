"""The weights of other stages cannot pass for data: in files, copies and moving averages."""

import copy
import io
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.testing import assert_close

import gradsum.moe
from gradsum.errors import GradsumError, UsageError
from gradsum.worker.calls import broadcast, pushpull
from gradsum.worker.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.moe.shard import shard_model
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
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


def cut(client, model, at=2):
    options = {"example": BATCHES[0], "loss_fn": F.cross_entropy, "cut": [at], "device": "cpu"}
    return Pipeline(client, model, make_sgd, **options)


@pytest.fixture(autouse=True)
def forget_warnings():
    foreign.warn_once.cache_clear()


@pytest.fixture
def stages():
    return run_ranks(2, lambda client: cut(client, copy.deepcopy(MODEL)).model)


def through_file(value):
    torch.save(value, buffer := io.BytesIO())
    return torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)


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
    convert(lambda t: torch.stack([t, t]).mean(0)),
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
                assert_close(restored.state_dict(), own.state_dict(), rtol=0, atol=0)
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
    nn.utils.vector_to_parameters(
        nn.utils.parameters_to_vector(layer.parameters()), [stripped.bias]
    )
    assert stripped.bias.isnan().all()
    layer.weight.data = torch.ones(4, 4)
    assert repr(layer.weight) == "ForeignTensor([4, 4], from '0.weight')"


def test_reductions_cover_the_ranks_own_weights(stages):
    total = sum(p.square().sum().item() for p in MODEL.parameters())
    for square in (
        lambda ps: sum(p.detach().pow(2).sum() for p in ps),
        lambda ps: sum(p.data.norm().item() ** 2 for p in ps),
        lambda ps: torch.cat([p.flatten() for p in ps]).norm() ** 2,
        lambda ps: torch.stack(torch._foreach_norm(ps)).norm() ** 2,
    ):
        with torch.no_grad():
            assert sum(square(list(each.parameters())) for each in stages) == pytest.approx(total)
    assert all(p.isfinite().all() for p in stages[0].parameters())


flatten = nn.utils.parameters_to_vector


def fill_buffer(ps):
    buffer = torch.ones(36)
    for part, p in zip(buffer.split([p.numel() for p in ps]), ps, strict=True):
        part.copy_(p.flatten())
    buffer[3:30] *= 2
    return buffer


ARITHMETIC = [
    flatten,
    fill_buffer,
    lambda ps: (flatten(ps) - 0.5 * flatten(ps).detach().clone()).square().sum(),
    lambda ps: flatten(ps).dot(flatten(ps)),
    lambda ps: flatten(ps).double().abs().add_(1e-3).log_().mean(),
    lambda ps: (flatten(ps) - flatten(MODEL.parameters())).norm(),
    lambda ps: F.cosine_similarity(flatten(ps), flatten(ps) + 1, 0),
    lambda ps: F.normalize(flatten(ps), dim=0).mul_(2).cumsum(0),
    lambda ps: flatten(ps).abs().quantile(0.8),
    lambda ps: flatten(ps).topk(3).values,
    lambda ps: flatten(ps).sort(stable=True).indices,
    lambda ps: flatten(ps).histc(4),
    lambda ps: flatten(ps)[flatten(ps) != 0],
    lambda ps: flatten(ps)[5:30].view(5, 5).T.data @ torch.ones(5),
    lambda ps: torch.where(flatten(ps) > 0, flatten(ps), -1).sum(),
    lambda ps: (flatten(ps) == 0).float().mean(),
    lambda ps: copy.deepcopy(flatten(ps)).sum(),
    lambda ps: through_file(flatten(ps)),
    lambda ps: torch.stack([flatten(ps), 2 * flatten(ps)]).std(0),
    lambda ps: torch.zeros(36).add_(flatten(ps)).lerp_(flatten(ps) + 1, 0.5),
    lambda ps: torch.add(flatten(ps), 1, out=torch.empty(36)),
    lambda ps: torch.from_numpy(flatten(ps).cpu().numpy()),
    lambda ps: sum((p == 0).float().sum() for p in ps if p.dim()),
    lambda ps: torch.stack([ps[0].sum() + ps[-1]]),
    lambda ps: flatten(ps).cumsum_(0),
    lambda ps: sum((p - q).norm() for p, q in zip(ps, MODEL.parameters(), strict=True)),
    lambda ps: sum(p.flatten() @ p.flatten() for p in ps),
    lambda ps: sum(p.abs().median() for p in ps),
    lambda ps: sum(torch.linalg.svdvals(p)[0] for p in ps if p.dim() == 2),
    lambda ps: sum((p @ torch.ones(4)).norm() for p in ps if p.dim() == 2),
    lambda ps: sum(p.norm(dim=0) for p in ps if p.dim() == 2),
    lambda ps: ps[0][0].clone().add_(ps[2][0]).sum(),
    lambda ps: ps[0].clone().add_(1).tril(),
    lambda ps: ps[-1].exp() + ps[0].sum(),
    lambda ps: torch.zeros(()).add_(ps[-1]).add_(ps[0].sum()),
    lambda ps: torch.tensor([ps[-1], ps[-1].item(), float(ps[0][0, 0])]),
]


@torch.no_grad()
def test_arithmetic_counts_foreign_weights_as_zeros_and_says_so(stages, caplog):
    for stage in stages:
        given = list(stage.parameters())
        plain = [torch.zeros(p.shape) if foreign.is_foreign(p) else p for p in given]
        for index, compute in enumerate(ARITHMETIC):
            assert_close(compute(given).tolist(), compute(plain).tolist(), msg=f"case {index}")
    assert caplog.text.count("covers only this rank's stage") == 1
    assert caplog.text.count("gives zeros") == 1


def test_a_function_of_it_adds_nothing(stages):
    assert stages[1][0].weight.exp().sum() == 0


def test_a_vector_of_all_weights_is_summed_differentiated_and_written_back():
    def work(client):
        pipe, whole = cut(client, copy.deepcopy(MODEL)), flatten(MODEL.parameters()).detach()
        named = dict(pipe.model.named_parameters())
        ps, own = list(named.values()), pipe.optimizer.param_groups[0]["params"]
        options = {"average": False, "priority": None, "compression": Compression.none}
        for inplace in (False, True):
            vector = flatten(ps).detach()
            total = pushpull.start(client, vector, name="v", inplace=inplace, **options).wait()
            assert_close(vector if inplace else total, whole)
        broadcast.tensors(client, [("factor", factor := ps[-1].detach().clone())], 1)
        assert factor.item() == 2
        broadcast.parameters(client, [("bias", bias := ps[3].detach().clone())], 1)
        assert_close(bias, MODEL[2].bias.detach())
        assert_close(torch.autograd.grad(flatten(ps).square().sum() / 2, own), own)

        def double():
            parts = (2 * flatten(ps)).split([p.numel() for p in ps])
            return [part.view_as(p) for part, p in zip(parts, ps, strict=True)]

        with torch.no_grad():
            nn.utils.vector_to_parameters(2 * flatten(ps), ps)
            torch._foreach_copy_(ps, double())
            pipe.model.load_state_dict(dict(zip(named, double(), strict=True)))
        assert_close(flatten(gather_state_dict(client, pipe.model, False).values()), 8 * whole)

    run_ranks(2, work)


def save_as(release, stage):
    state = stage.state_dict()
    for key, value in state.items():
        if release == "0.2" and foreign.is_foreign(value):
            state[key] = torch.zeros(()).expand(value.shape)
    return through_file(state)


@pytest.mark.parametrize("release", ["0.2", "0.3"])
def test_a_stages_file_loads_before_the_same_cut_only(stages, release, caplog, tmp_path):
    files = [save_as(release, stage) for stage in stages]

    def load(rank):
        model = copy.deepcopy(MODEL)
        nn.utils.vector_to_parameters(torch.ones(36), model.parameters())
        model.load_state_dict(files[rank])
        return model

    expected = F.cross_entropy(MODEL(BATCHES[0][0]), BATCHES[0][1])
    losses = run_ranks(2, lambda c: cut(c, load(c.session.rank)).step(*BATCHES[0]))
    assert_close(losses, [expected] * 2)
    assert "cut it at the same place" in caplog.text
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
        return pipe.model.state_dict()

    found = run_ranks(4, work)
    assert_close(found[2:], found[:2], rtol=0, atol=0)
    assert_close(found[3]["2.weight"], MODEL[2].weight)


def update_by_hand(average, model):
    for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
        mean.data.mul_(0.6).add_(parameter.data, alpha=0.4)


def update_by_assignment(average, model):
    for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
        mean.data = 0.6 * mean.data + 0.4 * parameter.data


def update_by_state_dict(average, model):
    for key, value in average.module.state_dict().items():
        value.copy_(0.6 * value + 0.4 * model.state_dict()[key])


@pytest.mark.parametrize("is_early", [True, False])
def test_moving_averages_of_a_pipeline_are_those_of_one_process(is_early, tmp_path):
    updates = AveragedModel.update_parameters, update_by_hand, update_by_state_dict
    updates += (update_by_assignment,)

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
    assert "If it is a moving average of this one, shard it too" in caplog.text
