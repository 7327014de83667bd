"""Losses with a mask that the example does not show."""

import pytest
import torch
from torch.nn import functional as F

from gradsum.errors import GradsumError
from tests.worker.model_parallel.pipeline_runs import compare
from tests.worker.naive import NaiveCluster
from tests.worker.pipelines import make_mlp, make_pipe


def masked_mean(output, target):
    losses = F.cross_entropy(output, target % 3, reduction="none")
    return (losses * (target < 3)).sum() / (target < 3).sum()


def answer_span(output, target):
    """Ignores positions outside the sequence, as question answering in transformers does."""
    start, end = target, torch.where(target < 3, 2, 3)
    return sum(F.cross_entropy(output, each, ignore_index=3) for each in (start, end)) / 2


def selected_mean(output, target):
    return output[target < 3].square().mean()


def selected_mse(output, target):
    return F.mse_loss(output[target < 3, 0], target[target < 3].float())


def make_batches():
    torch.manual_seed(0)
    targets = torch.tensor([[0, 1, 2, 0, 1, 2], [0, 3, 2, 0, 1, 2]])
    return [(torch.randn(6, 4), target) for target in targets]


@pytest.mark.parametrize("loss_fn", [masked_mean, answer_span, selected_mean, selected_mse])
def test_a_hidden_mask_is_refused(loss_fn):
    with pytest.raises(GradsumError, match="losses are divided by"):
        compare(1, make_mlp(), make_batches(), loss_fn=loss_fn)


def test_denominators_are_compared_between_pipelines_and_count_fn_is_the_remedy():
    options = {"loss_fn": masked_mean, "stages": 1, "microbatches": 1}
    with pytest.raises(GradsumError, match="losses are divided by 1, 4"):
        compare(2, make_mlp(), make_batches(), **options)
    compare(2, make_mlp(), make_batches(), count_fn=lambda _, t: (t < 3).sum(), **options)


def divide_first(output, target):
    return (output[:, 0].square() * (target < 3) / (target < 3).sum()).sum()


class Fused(torch.autograd.Function):
    @staticmethod
    def forward(ctx, scores, mask):
        ctx.weights = mask / mask.sum()
        return scores @ ctx.weights

    @staticmethod
    def backward(ctx, grad):
        return grad * ctx.weights, None


@pytest.mark.parametrize(
    "loss_fn, options, where",
    [
        (masked_mean, {}, "in evaluate()"),
        (selected_mean, {}, "in evaluate()"),
        (answer_span, {}, "in evaluate()"),
        (masked_mean, {"in_flight": 2}, "between pipelines"),
        (divide_first, {}, "precedes the sum"),
        (lambda output, target: Fused.apply(output[:, 0], target < 3), {}, "fused"),
        (divide_first, {"count_fn": lambda _, target: (target < 3).sum()}, ""),
        (F.cross_entropy, {}, ""),
    ],
)
def test_a_mask_that_no_step_can_check_causes_a_warning(loss_fn, options, where, caplog):
    model, (batch, _) = make_mlp(), make_batches()
    options = {"loss_fn": loss_fn, "stages": 1, **options}
    NaiveCluster(2).run(lambda c: make_pipe(c, model, batch, **options).evaluate(*batch))
    assert ("its own mask" in caplog.text) == bool(where) and where in caplog.text


def test_a_python_number_that_may_bypass_the_blocks_causes_a_warning(caplog):
    model, (batch, _), seen = make_mlp(), make_batches(), []
    model[2][0].register_forward_hook(lambda _, x, y: seen.append(y.std().item()))
    NaiveCluster(2).run(lambda c: make_pipe(c, model, batch, loss_fn=F.cross_entropy, cut=[3]))
    assert caplog.text.count("as a Python number") == 1


def test_a_mean_over_samples_may_mask_within_each():
    def loss_fn(output, target):
        mask = torch.arange(3) <= target[:, None]
        return 0.5 * ((output.square() * mask).sum(1) / mask.sum(1)).mean()

    compare(1, make_mlp(), make_batches(), loss_fn=loss_fn, microbatches=4)
