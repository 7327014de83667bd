"""One rank that resumes from a checkpoint with compression residuals."""

import torch

import gradsum
from tests.samples.c19011c.make import FOLDER, build_optimizer, train

if __name__ == "__main__":
    gradsum.init()
    saved = torch.load(FOLDER / f"compressed.{gradsum.rank()}.pt", weights_only=True)
    assert saved["optimizer"].keys() > {"state", "param_groups"}, "the sample has residuals"
    weight, optimizer = build_optimizer()
    weight.data.copy_(saved["weight"])
    optimizer.load_state_dict(saved["optimizer"])
    train(weight, optimizer, range(2, 4))
    torch.testing.assert_close(weight.detach(), saved["final"], rtol=0, atol=0)
