"""The unedited Trainer fine-tunes pretrained distilgpt2 to torchrun's weights, on 2 x 2 GPUs."""

import re

import numpy as np
import pytest

from gradsum.worker.data_parallel.backend.comparison_core import Schedule
from tests.cuda import jobs

pytestmark = [pytest.mark.long, pytest.mark.download]


def download_model():
    from huggingface_hub import snapshot_download

    files = ["config.json", "model.safetensors", "tokenizer*.json", "vocab.json", "merges.txt"]
    return snapshot_download("distilbert/distilgpt2", allow_patterns=files)


def read_weights(folder):
    """Return a model's weights as one vector, without attention masks or the tied output layer."""
    from safetensors.numpy import load_file

    tensors = load_file(f"{folder}/model.safetensors")
    names = [name for name in tensors if not name.endswith((".attn.bias", "lm_head.weight"))]
    return np.concatenate([tensors[name].ravel() for name in sorted(names)])


@pytest.mark.parametrize(
    ("case", "flags", "wrapper"),
    [
        pytest.param("pretrained.ddp", "", "DistributedDataParallel", id="ddp"),
        pytest.param("pretrained.fsdp2", "", "FSDPGPT2LMHeadModel", id="fsdp2"),
    ],
)
def test_the_weights_are_those_of_torchrun(tmp_path, case, flags, wrapper):
    model = download_model()
    variables = {"MODEL": model, "CASE_SECONDS": str(jobs.LIMIT)}
    stock, ours = jobs.run_both(tmp_path, [case], backend=None, flags=flags, variables=variables)
    jobs.assert_same_values(stock, ours, case)
    jobs.assert_success(stock)
    jobs.assert_success(ours)
    assert ours.read(case)[0]["model"] == [wrapper, "cuda"]
    assert ours.read(case, "new_contexts") == stock.read(case, "new_contexts")

    expected = read_weights(stock.folder / "output")
    moved = np.abs(expected - read_weights(model))
    difference = np.abs(expected - read_weights(ours.folder / "output"))
    share = jobs.measure_nccl_share(stock, ours, case)
    print(f"moved by up to {moved.max():.1e}, and {moved.mean():.1e} on average")
    print(f"differ by up to {difference.max():.1e}, and {difference.mean():.1e} on average")
    print(f"{share:.0%} of NCCL's bytes between the machines remain")
    assert share < 0.2
    assert difference.mean() < 1e-4 * moved.mean()
    assert difference.max() < 0.03 * moved.max()  # Adam magnifies the rounding of gradients near 0


@pytest.mark.parametrize("case", ["pretrained.lora_fsdp2", "pretrained.lora_zero3"])
def test_a_sharded_job_gets_both_verdicts(tmp_path, case):
    steps = Schedule(covers_shards=True).total_steps + 3
    variables = {"MODEL": download_model(), "STEPS": str(steps), "CASE_SECONDS": str(jobs.LIMIT)}
    flags = "--verify --compare-all"
    job = jobs.run_job(tmp_path, "gradsum", [case], backend=None, flags=flags, variables=variables)
    jobs.assert_success(job)
    assert len(job.read(case)[0]["steps"]) == steps
    verified, compared = re.findall(r"gradsum --(?:verify|compare-all): (.*)", job.log)
    print(verified, compared, sep="\n")
    kinds = r"\d+ all-gathers, \d+ reduce-scatters"
    assert re.search(
        rf"in 6 steps against the general path on 4 ranks .*{kinds}.* all were right", verified
    )
    assert re.search(r"step time with gradsum .* with NCCL .* Continuing with", compared)
