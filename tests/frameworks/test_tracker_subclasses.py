"""A subclass of a tracker runs on all ranks of a node only if it may call a collective."""

import functools
import json
import logging

import numpy as np
import pytest
import torch
import torch.distributed as dist
from transformers import ProgressCallback, Trainer
from transformers.integrations import MLflowCallback, TensorBoardCallback

from gradsum.huggingface.trackers import log_guess, may_call_collectives

trainer = object.__new__(Trainer)


class Tracker(TensorBoardCallback):
    def __init__(self, **attributes):
        vars(self).update(attributes)


class OwnTrainer(Trainer):
    def score_samples(self):
        return self.predict([])

    def count_samples(self):
        return 8


def synchronize():
    dist.barrier()


def format_logs(logs):
    return json.dumps({name: np.mean(value) for name, value in logs.items()})


class Sheet(Tracker):
    def on_log(self, args, state, control, logs=None, **kwargs):
        super().on_log(args, state, control, logs, **kwargs)
        logging.info("%s of %d samples", format_logs(logs), self.trainer.count_samples())

    def on_evaluate(self, args, state, control, metrics, **_):
        self.tb_writer.add_scalar("predictions", torch.tensor(metrics["eval_loss"]).exp())


class Weights(Tracker):
    def on_log(self, args, state, control, model, **_):
        self.tb_writer.add_scalar("loss", model.generate(self.predictions))


class Predicts(Tracker):
    def on_evaluate(self, *_, **__):
        trainer.predict([])


class Inherits(Predicts):
    pass


class CallsHelper(Tracker):
    @torch.no_grad()
    def on_log(self, *_, **__):
        return [synchronize() for _ in range(2)]


class CallsOwnTrainer(Tracker):
    def on_log(self, *_, **__):
        self.trainer.score_samples()


class CallsAttribute(Tracker):
    def on_log(self, *_, **__):
        self.function()


def enclose(function):
    class Encloses(Tracker):
        def on_log(self, *_, **__):
            function()

    return Encloses()


@pytest.mark.parametrize(
    ("callback", "plain", "sharded"),
    [
        (ProgressCallback(), False, False),
        (object.__new__(MLflowCallback), False, False),
        (Sheet(trainer=object.__new__(OwnTrainer)), False, False),
        (Weights(), False, True),
        (Predicts(), True, True),
        (Predicts(gradsum_calls_collectives=False), False, False),
        (Tracker(gradsum_calls_collectives=True), True, True),
        (Inherits(), True, True),
        (CallsHelper(), True, True),
        (CallsOwnTrainer(trainer=object.__new__(OwnTrainer)), True, True),
        (CallsAttribute(function=print), False, False),
        (CallsAttribute(function=trainer.evaluate), True, True),
        (CallsAttribute(function=functools.partial(dist.all_reduce, None)), True, True),
        (enclose(format_logs), False, False),
        (enclose(synchronize), True, True),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_code_shows_whether_a_tracker_needs_its_node(callback, plain, sharded):
    assert may_call_collectives(callback, is_sharded=False) == plain
    assert may_call_collectives(callback, is_sharded=True) == sharded


def test_only_a_guess_is_logged(caplog):
    caplog.set_level(logging.INFO, "gradsum.worker")
    log_guess(ProgressCallback(), False)
    log_guess(Predicts(gradsum_calls_collectives=True), True)
    log_guess(Predicts(), True)
    log_guess(Sheet(), False)
    node, leader = caplog.messages
    assert "Predicts runs on every rank" in node and "gradsum_calls_collectives = False" in node
    assert "Sheet runs on the leader" in leader and "gradsum_calls_collectives = True" in leader
