"""Pipeline stages on a GPU against the whole model."""

import copy

import pytest
import torch
import torch.nn.functional as F

from gradsum.worker.model_parallel.pipeline.analysis import analyze
from gradsum.worker.model_parallel.pipeline.stage import Stage
from tests.worker.model_parallel.stage_runs import ResNet, compare, images

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device"),
]


@pytest.mark.parametrize("autocast", [False, True])
def test_stages_move_only_their_own_weights_and_match_the_whole_model(autocast):
    model = ResNet()
    info = analyze(model, images(12), F.mse_loss, device="cuda")
    for _, run in info.runners("cuda"):
        run()
    stages = [Stage(copy.deepcopy(model), info, i, i + 2, F.mse_loss, "cuda") for i in (0, 2)]
    assert stages[1].model.cpu().cuda().conv1.weight.untyped_storage().nbytes() == 4
    with torch.backends.cudnn.flags(enabled=torch.backends.cudnn.enabled, deterministic=True):
        compare(model.cuda(), stages, images(20).to("cuda"), F.mse_loss, autocast)
