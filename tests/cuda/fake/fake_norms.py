"""The operators of SyncBatchNorm and RMSNorm, which have no CPU kernels, composed of others."""

import torch


def _widen(tensor):
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def _by_channel(tensor):
    """Return a tensor with the channels last, so that their statistics broadcast."""
    return _widen(tensor).movedim(1, -1)


def _restore(by_channel, like):
    return torch.empty_like(like).copy_(by_channel.movedim(-1, 1))


def _scale(tensor, weight):
    return tensor if weight is None else tensor * weight


def batch_norm_stats(x, eps):
    variance, mean = torch.var_mean(_by_channel(x).flatten(0, -2), 0, correction=0)
    return mean, (variance + eps).rsqrt()


def batch_norm_gather_stats_with_counts(
    x, means, invstds, running_mean, running_var, momentum, eps, counts
):
    counts = counts.to(means.dtype).unsqueeze(1)
    total = counts.sum()
    mean = (means * counts).sum(0) / total
    squares = ((invstds.pow(-2) - eps + (means - mean).square()) * counts).sum(0)
    for running, new in ((running_mean, mean), (running_var, squares / (total - 1))):
        if running is not None:
            running.copy_(_widen(running) * (1 - momentum) + new * momentum)
    return mean, (squares / total + eps).rsqrt()


def batch_norm_elemt(x, weight, bias, mean, invstd, eps):
    y = (_by_channel(x) - mean) * _scale(invstd, weight)
    return _restore(y if bias is None else y + bias, x)


def batch_norm_backward_reduce(dy, x, mean, invstd, weight, needs_x, needs_weight, needs_bias):
    sum_dy = _by_channel(dy).sum_to_size(mean.shape)
    sum_dy_xmu = (_by_channel(dy) * (_by_channel(x) - mean)).sum_to_size(mean.shape)
    return (
        sum_dy if needs_x else None,
        sum_dy_xmu if needs_x else None,
        (sum_dy_xmu * invstd).to(weight.dtype) if needs_weight else None,
        sum_dy.to(weight.dtype, copy=True) if needs_bias else None,
    )


def batch_norm_backward_elemt(dy, x, mean, invstd, weight, sum_dy, sum_dy_xmu, counts):
    projection = sum_dy + (_by_channel(x) - mean) * invstd.square() * sum_dy_xmu
    return _restore((_by_channel(dy) - projection / counts.sum()) * _scale(invstd, weight), x)


def _average(tensor, shape):
    return tensor.mean(tuple(range(-len(shape), 0)), keepdim=True)


def _fused_rms_norm(x, shape, weight, eps):
    wide = _widen(x)
    eps = torch.finfo(wide.dtype).eps if eps is None else eps
    rstd = (_average(wide.square(), shape) + eps).rsqrt()
    return _scale(wide * rstd, weight).to(x.dtype).contiguous(), rstd


def _fused_rms_norm_backward(dy, x, shape, rstd, weight, mask):
    needs_x, needs_weight = mask
    normalized = x * rstd
    scaled = _scale(_widen(dy), weight)
    dx = (scaled - normalized * _average(scaled * normalized, shape)) * rstd
    return (
        dx.to(x.dtype) if needs_x else None,
        (dy * normalized).sum_to_size(shape).to(weight.dtype) if needs_weight else None,
    )


KERNELS = (
    batch_norm_stats,
    batch_norm_gather_stats_with_counts,
    batch_norm_elemt,
    batch_norm_backward_reduce,
    batch_norm_backward_elemt,
    _fused_rms_norm,
    _fused_rms_norm_backward,
)
