"""``make test-finetune``: pretrained language models, trained over TCP with keys."""

from pathlib import Path

import pytest

from gradsum.proto.transport.keys import generate
from tests.support.launch import launch, result_of

WORKER = str(Path(__file__).with_name("finetune_worker.py"))
GRANITE_WORKER = str(Path(__file__).with_name("granite_worker.py"))


@pytest.mark.long
@pytest.mark.download
@pytest.mark.parametrize("precision", ["float32", "bf16"])
def test_distilgpt2_gets_the_weights_of_ddp_over_gloo(precision, tmp_path):
    generate(tmp_path / "keys")
    settings = {"GRADSUM_KEYS": str(tmp_path / "keys"), "GRADSUM_TRANSPORT": "tcp"}
    done = launch(2, WORKER, precision, GRADSUM_LOCAL="off", **settings)
    assert done.returncode == 0, done.stdout + done.stderr
    result = result_of(done)
    assert len(result["ranks"]) == 2
    for distances, member in zip(result["ranks"], result["members"], strict=True):
        assert distances.pop("pretrained") > 1e-4, "training has moved the weights"
        assert distances == {"attach": 0.0, "optimizer": 0.0}
        assert list(member["info"]["links"].values()) == ["tcp", "tcp"]
        assert member["info"]["pushed_plain"] > result["bytes_per_style"], (
            "both styles used the servers"
        )


@pytest.mark.long
@pytest.mark.download
def test_sharded_granite_has_the_losses_of_one_process_in_less_memory(tmp_path):
    generate(tmp_path / "keys")
    settings = {"GRADSUM_KEYS": str(tmp_path / "keys"), "GRADSUM_TRANSPORT": "tcp"}
    results = {}
    for ranks in (2, 1):
        done = launch(ranks, GRANITE_WORKER, GRADSUM_LOCAL="off", **settings)
        assert done.returncode == 0, done.stdout + done.stderr
        results[ranks] = result_of(done)
    print(results)
    whole, sharded = results[1], results[2]
    assert sharded["losses"][0] == pytest.approx(whole["losses"][0], abs=1e-5)
    assert sharded["losses"] == pytest.approx(whole["losses"], abs=1e-4)
    assert sharded["losses"][-1] < sharded["losses"][0]
    assert sharded["peak_bytes"] <= 0.65 * whole["peak_bytes"]


@pytest.mark.long
@pytest.mark.download
def test_smollm2_trains_on_four_stages_with_two_fifths_of_the_memory():
    done = launch(4, str(Path(__file__).with_name("pipeline_finetune_worker.py")), servers=1)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    result = result_of(done)
    assert result["losses"] == pytest.approx(result["plain"], abs=1e-4)
    assert result["losses"][-1] < result["losses"][0] and len(result["stages"]) == 4
    for stage in result["stages"]:
        assert stage["held"] <= 0.4
        assert stage["held"] == pytest.approx(stage["estimate"], rel=0.01)
