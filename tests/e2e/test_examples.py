"""The examples as a person would start them: real processes, real data, checked results."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.launch import launch, result_of, run

DIGITS = str(ROOT / "examples/digits.py")


def test_digits_two_workers_equal_one_process_bit_for_bit() -> None:
    done = launch(2, DIGITS, "--compare", "--json", "--epochs", "6")
    assert done.returncode == 0, done.stdout + done.stderr
    result = result_of(done)
    assert result["workers"] == 2
    assert result["accuracy"] > 0.95
    assert "bit for bit" in result["weights"]
    assert result["steps"] == 6 * (1500 // 32)
    parameters = (1 * 9 + 1) * 16 + (16 * 9 + 1) * 32 + (512 + 1) * 64 + (64 + 1) * 10
    assert result["bytes_pushed"] == 4 * parameters * result["steps"]
    assert result["seconds"] < 60


@pytest.mark.long  # scenarios/training.py trains the same model with three ranks in each run
def test_digits_three_workers_agree_within_1e_5() -> None:
    done = launch(3, DIGITS, "--compare", "--json", "--epochs", "6")
    assert done.returncode == 0, done.stdout + done.stderr
    assert result_of(done)["agree"]


@pytest.mark.long
def test_digits_three_workers_in_rank_order_are_equal_bit_for_bit() -> None:
    done = launch(3, DIGITS, "--compare", "--json", "--epochs", "6")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "bit for bit" in result_of(done)["weights"]


PLANT = """
import runpy, sys, gradsum
wrap = gradsum.DistributedOptimizer
def planted(optimizer, named_parameters):
    named = list(named_parameters)
    if gradsum.rank() == 1:
        named[-1][1].register_hook(lambda gradient: gradient * {factor})
    return wrap(optimizer, named_parameters=named)
gradsum.DistributedOptimizer = planted
sys.argv = ["digits.py", "--compare", "--json", "--epochs", "6"]
runpy.run_path({script!r}, run_name="__main__")
"""


def test_digits_comparison_sees_one_bit_where_bits_must_agree() -> None:
    digits = runpy.run_path(DIGITS)
    model, reference = digits["build_model"](1), digits["build_model"](1)
    compare = digits["compare"]
    assert compare(model, reference, True) == compare(model, reference, False)
    assert compare(model, reference, True)[0]
    last = next(reversed(list(model.parameters()))).data
    for change, agree in ((2**-22, (False, True)), (2**-10, (False, False))):
        last[-1] = reference[-1].bias.data[-1] + change
        for exact, wanted in zip((True, False), agree, strict=True):
            found, verdict = compare(model, reference, exact)
            assert found is wanted and ("DIFFERENT" in verdict) is not wanted


@pytest.mark.long
@pytest.mark.parametrize("workers, factor", [(2, "(1 + 2**-20)"), (3, "1.01")])
def test_digits_comparison_sees_a_wrong_gradient_of_one_rank(
    tmp_path: Path, workers: int, factor: str
) -> None:
    script = tmp_path / "planted.py"
    script.write_text(PLANT.format(script=DIGITS, factor=factor))
    done = launch(workers, str(script))
    assert done.returncode == 1, done.stdout + done.stderr
    result = result_of(done)
    assert result["accuracy"] > 0.95
    assert not result["agree"]
    assert "DIFFERENT" in result["weights"]


@pytest.mark.long  # test_standalone.py also runs a job of one worker
def test_digits_alone_needs_no_launcher() -> None:
    done = run([sys.executable, DIGITS, "--compare", "--epochs", "6"])
    assert done.returncode == 0, done.stdout + done.stderr
    assert "bit for bit" in done.stdout
    assert "training" in done.stderr, "the progress bar"


@pytest.mark.long
def test_digits_fails_when_it_has_not_learnt() -> None:
    done = run([sys.executable, DIGITS, "--epochs", "1", "--json"])
    assert done.returncode == 1
    assert result_of(done)["accuracy"] <= 0.95
    assert "not above 95%" in done.stderr


@pytest.mark.long
def test_char_transformer_learns() -> None:
    done = launch(2, str(ROOT / "examples/char_transformer.py"), "--steps", "40", "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    result = result_of(done)
    assert result["tokens"] == 40 * 16 * 64 * 2
    assert len(result["losses"]) == 40
    assert result["losses"][0] > 4.3, "near ln 96 before the first step"
    assert sum(result["losses"][-5:]) / 5 < 3.2
    assert len(result["sample"]) == len("def ") + 200


@pytest.mark.long
def test_moe_resumes_on_more_ranks_with_the_losses_of_one_process(tmp_path: Path) -> None:
    def train(ranks: int, *options: str) -> list[float]:
        done = launch(ranks, str(ROOT / "examples/moe.py"), *options, servers=1)
        assert done.returncode == 0, done.stdout + done.stderr
        return [float(loss) for loss in re.findall(r"loss (\S+)", done.stdout)]

    checkpoint = f"--checkpoint={tmp_path / 'checkpoint'}"
    losses = train(2, "--steps=10", checkpoint) + train(3, "--steps=20", checkpoint)
    assert losses == pytest.approx(train(1, "--steps=20"), abs=1e-3)
    assert losses[1] < 3.5, "ln 96 = 4.56 before training"


def test_smallest_finds_the_weights_on_every_rank() -> None:
    done = launch(2, str(ROOT / "examples/smallest.py"), servers=1)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("weights [2.0, -3.0, 0.5] bias 1.0") == 2


@pytest.mark.long  # test_elastic.py does the same
def test_elastic_goes_on_without_a_worker_that_is_started_again() -> None:
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "3"]
    words += ["--min-workers", "1", "--max-restarts", "1", "--", "python"]
    done = run([*words, str(ROOT / "examples/elastic.py"), "--accident"])
    assert done.returncode == 0, done.stdout + done.stderr
    assert "rank 1 was killed by SIGKILL" in done.stderr
    assert "starting it again" in done.stderr
    ends = re.findall(r"rank (\d) has finished (\d+) steps: (\d+)\.\d% correct", done.stdout)
    assert {"0", "2"} <= {rank for rank, _, _ in ends}
    assert len({end[1:] for end in ends}) == 1
    assert int(ends[0][2]) > 95


def test_smallest_changes_five_places_of_a_plain_script() -> None:
    text = (ROOT / "examples/smallest.py").read_text()
    assert [f"# {n}:" in text for n in range(1, 7)] == [True] * 5 + [False]


@pytest.mark.long
def test_pipeline_resumes_with_another_cut_and_exports_the_model(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    base, output = tmp_path / "base", tmp_path / "output"
    transformers.set_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=384, hidden_size=64, intermediate_size=64, num_hidden_layers=3
    )
    transformers.LlamaForCausalLM(config).save_pretrained(base)
    transformers.ByT5Tokenizer().save_pretrained(base)

    def train(ranks: int, *options: str) -> list[float]:
        script = str(ROOT / "examples/pipeline.py")
        done = launch(ranks, script, f"--model={base}", "--bf16", *options, servers=1)
        assert done.returncode == 0, done.stdout + done.stderr
        return [float(loss) for loss in re.findall(r"validation +loss (\S+)", done.stdout)]

    checkpoint = f"--checkpoint={tmp_path / 'checkpoint'}"
    initial, saved = train(2, "--steps=2", checkpoint)
    resumed, final = train(1, "--steps=4", checkpoint, f"--output={output}")
    assert resumed == pytest.approx(saved, abs=2e-4)
    assert final < saved < initial
    _, info = transformers.LlamaForCausalLM.from_pretrained(output, output_loading_info=True)
    assert not any(info.values())


@pytest.mark.long
def test_freezing_learns_from_a_tsv_file_and_resumes(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    base, data = tmp_path / "base", tmp_path / "data.tsv"
    transformers.set_seed(0)
    config = transformers.BertConfig(
        vocab_size=384, hidden_size=96, intermediate_size=96, num_hidden_layers=3
    )
    transformers.BertModel(config).save_pretrained(base)
    transformers.ByT5Tokenizer().save_pretrained(base)
    data.write_text("".join(f"{('bad', 'good')[n % 2]} {n}\t{n % 2}\n" for n in range(80)))

    def train(ranks: int, epochs: int) -> list[tuple[str, str]]:
        options = [f"--model={base}", f"--data={data}", f"--checkpoint={tmp_path / 'checkpoint'}"]
        options += [f"--epochs={epochs}", "--batch-size=4"]
        done = launch(ranks, str(ROOT / "examples/freezing.py"), *options, servers=1)
        assert done.returncode == 0, done.stdout + done.stderr
        return re.findall(r"epoch (\d+): .* accuracy (\S+)", done.stdout)

    assert [epoch for epoch, _ in train(2, epochs=2)] == ["1", "2"]
    assert train(1, epochs=3) == [("3", "100.0%")]
