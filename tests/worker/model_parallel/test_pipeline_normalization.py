"""Losses with a mask that the example does not show."""

import contextlib

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gradsum.errors import GradsumError
from gradsum.worker.model_parallel.pipeline import counts
from tests.worker.model_parallel.pipeline_runs import compare
from tests.worker.naive import NaiveCluster
from tests.worker.pipelines import assert_same, make_mlp, make_pipe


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


def fused(output, target):
    return Fused.apply(output[:, 0], target < 3)


def multiply_by_number(output, target):
    mask = target < 3
    return (output[:, 0] * (mask * (1 / max(mask.sum().item(), 1)))).sum()


def divide_by_mean(output, target):
    mask = (target < 3).float()
    return (output[:, 0] * mask / mask.mean()).mean()


def divide_each_output(output, target):
    mask = target[:, None] < torch.tensor([9, 3, 9])
    return ((output * mask).sum(0) / mask.sum(0)).mean()


def add_to_cross_entropy(output, target):
    return F.cross_entropy(output, target % 3) + 0.1 * divide_first(output, target)


HIDDEN = [divide_first, fused, multiply_by_number, divide_by_mean, divide_each_output]
HIDDEN += [add_to_cross_entropy]


@pytest.mark.parametrize(
    "loss_fn", [masked_mean, answer_span, selected_mean, selected_mse, *HIDDEN]
)
def test_unequal_denominators_are_refused_before_the_update(loss_fn):
    model, (equal, unequal) = make_mlp(), make_batches()

    def script(client):
        pipe = make_pipe(client, model, equal, loss_fn=loss_fn)
        for mode in (contextlib.nullcontext, torch.inference_mode):
            with mode():
                loss, output = pipe.evaluate(*(tensor.clone() for tensor in equal))
                assert_same((loss, output), (loss_fn(model(equal[0]), equal[1]), model(equal[0])))
                assert not (loss.requires_grad or output.requires_grad)
                with pytest.raises(GradsumError, match="losses are divided by"):
                    pipe.evaluate(*(tensor.clone() for tensor in unequal))
        with pytest.raises(GradsumError, match="(?s)losses are divided by.*count_fn"):
            pipe.step(*unequal)
        assert_same(pipe.model.state_dict(), model.state_dict(), 0)

    NaiveCluster(1).run(script)


@pytest.mark.parametrize(
    "options", [{"cut": [3]}, {"stages": 1, "microbatches": 1}, {"cut": [3], "in_flight": 3}]
)
def test_all_ranks_learn_of_a_hidden_denominator(options):
    with pytest.raises(GradsumError, match="losses are divided by"):
        compare(2, make_mlp(), make_batches(), loss_fn=fused, **options)


@pytest.mark.parametrize("loss_fn", HIDDEN)
def test_equal_denominators_train_like_one_process(loss_fn, caplog):
    example, (inputs, _) = make_batches()
    masked = inputs, torch.tensor([3, 1, 2, 3, 0, 3])
    compare(2, make_mlp(), [example, masked], loss_fn=loss_fn, cut=[3])
    assert not caplog.text


def test_count_fn_weights_a_hidden_denominator():
    options = {"loss_fn": divide_first, "count_fn": lambda _, target: (target < 3).sum()}
    compare(2, make_mlp(), make_batches(), cut=[3], **options)


def log_accuracy(output, target):
    mask = target < 3
    float(((output.argmax(1) == target) & mask).sum() / mask.sum())
    return (output[:, 0] * mask).mean()


def cancel_the_count(output, target):
    return divide_first(output, target) * ((target < 3).sum() / len(target)) + output.mean()


def add_a_constant(output, target):
    return output.square().mean() + (target < 3).float().mean()


def loop_over_samples(output, target):
    masks = torch.arange(3) <= target[:, None]
    return torch.stack([(r * m / m.sum()).sum() for r, m in zip(output, masks, strict=True)]).mean()


@pytest.mark.parametrize("loss_fn", [log_accuracy, add_a_constant, loop_over_samples])
def test_other_counts_may_differ(loss_fn):
    compare(1, make_mlp(), make_batches(), loss_fn=loss_fn)


def test_a_denominator_that_cancels_is_not_watched():
    def script(client):
        pipe = make_pipe(client, make_mlp(), make_batches()[0], loss_fn=cancel_the_count)
        return pipe._probe.rule.denominators

    assert NaiveCluster(1).run(script) == [()]


class Masked(nn.Module):
    """Normalizes its mask before the blocks."""

    def __init__(self, logs=False):
        super().__init__()
        self.layers, self.logs = make_mlp(), logs

    def forward(self, inputs, mask):
        if self.logs and self.training:
            self.total = float(inputs.sum())
        weights = mask / mask.sum().clamp(min=1)
        return {"loss": self.layers(inputs).square().mean(1) @ weights}


def make_masked_batches():
    return [{"inputs": inputs, "mask": (target < 3).float()} for inputs, target in make_batches()]


def test_a_models_own_denominator_is_checked():
    with pytest.raises(GradsumError, match="losses are divided by 1, 2, 2"):
        compare(2, Masked(), make_masked_batches(), cut=[3])


def test_another_sum_in_training_is_not_taken_for_the_denominator(caplog):
    counts.warn_of_own_mask.cache_clear()
    compare(1, Masked(logs=True), make_masked_batches()[:1])
    assert "runs other code" in caplog.text


def test_a_block_may_log_a_python_number(caplog):
    model, (batch, _), seen = make_mlp(), make_batches(), []
    model[2][0].register_forward_hook(lambda _, x, y: seen.append(y.std().item()))
    NaiveCluster(2).run(lambda c: make_pipe(c, model, batch, loss_fn=F.cross_entropy, cut=[3]))
    assert seen and not caplog.text


def test_a_mean_over_samples_may_mask_within_each():
    def loss_fn(output, target):
        mask = torch.arange(3) <= target[:, None]
        return 0.5 * ((output.square() * mask).sum(1) / mask.sum(1)).mean()

    compare(1, make_mlp(), make_batches(), loss_fn=loss_fn, microbatches=4)
