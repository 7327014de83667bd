"""What a fork server imports for processes on the fake CUDA."""

import fake_cuda
import torch

fake_cuda.load()


def after_fork():
    assert not torch.cuda.is_initialized()
