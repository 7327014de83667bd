"""The elastic Trainer on real nodes, through drains, joins, kills and preemption."""

import re
import shutil

import pytest
import torch

from tests.nodes.trainers import require_equal, run_trainers

LONG = pytest.mark.long
BY_STEPS = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}
STREAM = BY_STEPS | {"max_steps": 26}
WORST = {"load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 1}
GENERATE = {"predict_with_generate": True, "label_smoothing_factor": 0.1}
FOLLOWING = {"sync_ref_model": True, "ref_model_sync_steps": 2}


@pytest.mark.parametrize(
    ("words", "size", "arguments"),
    [
        ("habits", 1, {"include_num_input_tokens_seen": "all", "dataloader_num_workers": 1}),
        pytest.param("sft lora", 2, {"gradient_accumulation_steps": 1}, marks=LONG),
        pytest.param("dpo", 1, FOLLOWING, marks=LONG),
        pytest.param("early", 1, BY_STEPS | WORST, marks=LONG),
        pytest.param("dpo lora", 1, {"precompute_ref_log_probs": True}, marks=LONG),
        pytest.param("seq2seq", 1, GENERATE | {"logging_strategy": "epoch"}, marks=LONG),
        pytest.param("mean", 1, {"num_train_epochs": 2.7, "eval_on_start": True}, marks=LONG),
        pytest.param("sft stream", 1, STREAM, marks=LONG),
    ],
)
def test_drains_and_joins_give_the_result_of_one_stock_trainer(tmp_path, words, size, arguments):
    with run_trainers(tmp_path, words, 3, size, **arguments) as run:
        run.train_to(2)
        for node in 0, 1:
            run.drain(node)
            run.train_until(2 - node)
        run.train_to(max(11, run.step))
        run.join(2)
        run.train_until(3)
        ends, job = run.finish(), run.job
    assert len(ends) == 3 * size
    require_equal(ends, stock := run.train_stock(3 * size))
    logged = [entry["step"] for entry in stock["history"] if "loss" in entry]
    assert [record["step"] for record in job.read(event="log")] == logged
    assert sum(launcher.out.count("'loss'") for launcher in job.launchers) == len(logged)
    saved = [record["folder"] for record in job.read(event="saved")]
    assert len(saved) == len(set(saved)) and saved[-1] == "run"
    assert list_checkpoints(tmp_path / "run") == list_checkpoints(tmp_path / "stock")
    lines = [line for each in (job.coordinator, *job.launchers) for line in each.err.splitlines()]
    expected = re.compile("no rank 0|relay 0|FenceAck")  # of the relay and ranks that have left
    assert not [line for line in lines if "WARNING" in line and not expected.search(line)]


def list_checkpoints(folder):
    return sorted(int(path.parent.name[11:]) for path in folder.glob("*/trainer_state.json"))


@pytest.mark.parametrize(
    ("words", "arguments", "before", "after"),
    [
        ("sft lora stream", STREAM, 2, 1),
        pytest.param("", {"save_only_model": True}, 1, 2, marks=LONG),
    ],
)
def test_preempted_nodes_save_and_others_resume(tmp_path, words, arguments, before, after):
    with run_trainers(tmp_path, words, before, **arguments) as run:
        run.train_to(5)
        for node in range(before):
            run.drain(node)
        assert not run.finish()
    reached = run.job.read(event="step")[-1]["step"] + 1
    assert list_checkpoints(tmp_path / "run")[-1] == reached
    (tmp_path / "run/checkpoint-999").mkdir()
    with run_trainers(tmp_path, words, after, places=3, **arguments) as run:
        run.train_to(reached)
        run.join()
        run.train_until(after + 1)
        ends = run.finish()
    assert run.job.read(event="step")[0]["step"] == reached
    assert "checkpoint-999 is incomplete" in run.job.launchers[0].err
    require_equal(ends, run.train_stock(before), keys="step eval_loss grad_norm num_tokens")
    with run_trainers(tmp_path, words, 1, **arguments) as run:
        assert run.finish()[0]["weights"] == ends[0]["weights"]
    assert not run.job.read(event="step")


def test_the_next_node_takes_over_from_a_leader_that_dies(tmp_path):
    moments = "evaluation 4", "save 8", "step 11", "export 12"
    for moment in moments:
        (tmp_path / f"kill {moment}").touch()
    with run_trainers(tmp_path, "", 5, max_steps=12, **BY_STEPS) as run:
        (end,), job = run.finish(failures=3), run.job  # the last one waits for its successor
    saved = [(record["folder"], record["rank"]) for record in job.read(event="saved")]
    assert saved == [("checkpoint-4", 1), ("checkpoint-8", 2), ("checkpoint-12", 3), ("run", 4)]
    assert [record["step"] for record in job.read(event="step", rank=4)] == list(range(12))
    assert [record["step"] for record in job.read(event="log")] == [3, 6, 9, 12]
    assert end["loss"] == pytest.approx(run.train_stock(5)["loss"], rel=0.01)
    from transformers import AutoModelForCausalLM

    for folder in "run", "run/checkpoint-12":
        opened = AutoModelForCausalLM.from_pretrained(tmp_path / folder)
        assert torch.nn.utils.parameters_to_vector(opened.parameters()).tolist() == end["weights"]


def test_one_node_stops_all_and_sends_the_best_model_that_only_it_has(tmp_path):
    arguments = BY_STEPS | WORST | {"eval_steps": 1, "save_strategy": "best"}
    with run_trainers(tmp_path, "timer mean", 1, places=2, **arguments) as run:
        run.train_to(0)
        (elsewhere := tmp_path / "elsewhere").mkdir()
        run.join(DIRECTORY=str(elsewhere))
        run.train_until(2)
        ends = run.finish()
    assert [end["step"] for end in ends] == [13, 13]
    assert list_checkpoints(elsewhere / "run") == [13]  # from which the ending could be repeated
    assert len(list_checkpoints(tmp_path / "run")) == 1
    assert "does not share" in run.job.launchers[1].err
    assert ends[0]["weights"] == pytest.approx(run.train_stock(2)["weights"], abs=1e-5)


def test_a_stock_checkpoint_resumes_and_a_node_with_other_arguments_fails_alone(tmp_path):
    with run_trainers(tmp_path, "", 1, places=2, **BY_STEPS) as run:
        stock = run.train_stock(2)
    shutil.copytree(tmp_path / "stock/checkpoint-16", tmp_path / "run/checkpoint-16")
    with run_trainers(tmp_path, "", 1, places=2, **BY_STEPS) as run:
        run.train_to(17)
        run.join(script=[*run.job.script[:2], '{"per_device_train_batch_size": 3}'])
        run.train_while(lambda _: run.job.launchers[1].running)
        ends = run.finish(failures=1)
    assert "per_device_train_batch_size is 3 here, but 2" in run.job.launchers[1].err
    require_equal(ends, stock, keys="step eval_loss grad_norm")
