"""examples/elastic_finetune.py outlives its first node, and resumes on another number of nodes."""

import re

import pytest

from tests.e2e.nodes import LIMIT, run_nodes
from tests.support import ROOT
from tests.support.polling import until


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--fsdp",)], ids=["ddp", "fsdp"])
def test_the_model_is_saved_without_rank_0(options, tmp_path):
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    base, output = tmp_path / "base", tmp_path / "output"
    transformers.set_seed(0)
    sizes = {"vocab_size": 384, "n_positions": 16, "n_embd": 16, "n_layer": 2, "n_head": 2}
    config = transformers.GPT2Config(bos_token_id=1, eos_token_id=1, **sizes)
    transformers.GPT2LMHeadModel(config).save_pretrained(base)
    transformers.ByT5Tokenizer().save_pretrained(base)
    script = [ROOT / "examples/elastic_finetune.py", f"--model={base}", f"--output={output}"]
    script += ["--length=16", "--batch-size=2", "--save-steps=5", *options]

    def list_steps(launcher):
        return [tuple(map(int, m)) for m in re.findall(r"step (\d+), (\d+) ranks", launcher.out)]

    with run_nodes(tmp_path, script) as job:
        first, second = job.launchers
        until(lambda: "step 3," in first.out or not first.running, LIMIT, job.describe)
        first.kill_group()
        assert second.wait(LIMIT) == 0, job.describe()
        steps = list_steps(second)
    assert [step for step, _ in steps] == list(range(1, len(steps) + 1))
    assert (steps[0][1], steps[-1][1]) == (4, 2) and f"saved {output}" in second.out
    model = transformers.GPT2LMHeadModel.from_pretrained(base)
    weights = peft.PeftModel.from_pretrained(model, output).state_dict()
    trained = [weight for name, weight in weights.items() if "lora_B" in name]
    assert len(trained) == 2 and all(weight.ne(0).all() for weight in trained)

    (tmp_path / "resumed").mkdir()
    with run_nodes(tmp_path / "resumed", [*script, "--epochs=2"], nodes=1) as job:
        assert job.launchers[0].wait(LIMIT) == 0, job.describe()
        resumed = list_steps(job.launchers[0])
    assert (resumed[0][0], resumed[-1][0]) == (len(steps) // 5 * 5 + 1, len(steps) + 256 // 4)

    for epochs, start in (3, resumed[-1][0] // 5 * 5), (4, resumed[-1][0] + 256 // 4):
        (folder := tmp_path / str(epochs)).mkdir()
        with run_nodes(folder, [*script, f"--epochs={epochs}", "--autosave"], nodes=1) as job:
            assert job.launchers[0].wait(LIMIT) == 0, job.describe()
            assert list_steps(job.launchers[0])[0][0] == start + 1
