"""One call of ``train()``: the position in the data, and the decisions that all nodes share.

The Trainer keeps its epoch and step in local variables, which a node that joins cannot set. So it
is told that an epoch never ends by itself, and the run ends each one with ``should_epoch_stop``.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from transformers.trainer_utils import has_length, speed_metrics

from gradsum.huggingface import resuming
from gradsum.huggingface.accumulation import Accumulation, set_temporarily, sum_numbers
from gradsum.huggingface.batches import Batches
from gradsum.huggingface.progress import Progress
from gradsum.huggingface.saving import Saver
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.elastic.arrival import Received
from gradsum.worker.data_parallel.elastic.state import State
from gradsum.worker.data_parallel.local_sgd.synchronizer import reshard
from gradsum.worker.features.conflicts import OPTIMIZER, TRAINER, refuse, require_compatible
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.parts import Parts, Resumed

_LOG = logging.getLogger("gradsum.worker")

_STOPS: Final = ("should_training_stop", "should_epoch_stop")
_FLAGS: Final = (*_STOPS, "should_log", "should_evaluate", "should_save")
_COMPARED: Final = """per_device_train_batch_size gradient_accumulation_steps dataloader_drop_last
    train_sampling_strategy max_grad_norm average_tokens_across_devices load_best_model_at_end
    metric_for_best_model bf16 fp16""".split()


class Run(ExitStack):
    """Follows the events of the Trainer's loop. Leaving it restores the arguments.

    Attributes:
        workers: The job's full size.
        rounds: The micro-batches of an epoch on each of that many ranks.
    """

    batches: Batches
    rounds: int
    _state: State

    def __init__(self, client: Client, node: Node, trainer: Any, entry: dict[str, Any]) -> None:
        super().__init__()
        self._client, self._node, self._trainer, self._entry = client, node, trainer, entry
        self.workers = resuming.choose_size(client, node, trainer, entry)
        self.progress = Progress(trainer)
        self.saver = Saver(client, node, trainer)
        self.accumulation: Accumulation | None = None
        self.due: set[str] = set()  # the events that all ranks have agreed to reach
        self._held: set[str] = set()  # stops that wait for the end of the step
        self._epoch = -1  # of this rank's last step
        self._unlogged = 0  # micro-batches of this rank
        self._until_first_step = self.enter_context(ExitStack())

    def expect_on_save(self) -> None:
        """Note that all ranks have saved a checkpoint, and so reach ``on_save``."""
        self.due.add("on_save")

    def expect_nothing(self) -> None:
        """Note that no further event is collective, since the job is ending."""
        self.due.clear()

    def begin_event(self, event: str, values: dict[str, Any]) -> None:
        """Give the callbacks of an event the values of the whole job."""
        if event == "on_train_begin":
            self._client.features.get(Resumed).position = self._trainer.state.global_step, 0
            self._trainer.attach_replica()
        elif event == "on_step_end" and self.accumulation is not None:
            self._count_step(self.accumulation)
        elif event == "on_evaluate" and event in self.due:
            found = self._gather_numbers(values["metrics"])
            values["metrics"].update(found[0][0])
        elif event == "on_log":
            self._merge_logs(values["logs"])

    def end_event(self, event: str, control: Any) -> None:
        """Turn what the callbacks of an event have decided into one decision for all nodes."""
        state, source = self._trainer.state, self.batches.source
        if event == "on_evaluate":  # FSDP would stay unsharded on all nodes but the one that saves
            reshard(self._trainer.model)
        if event == "on_train_begin":
            self._join_job()
        elif event == "on_epoch_end" and self._epoch < 0:  # the checkpoint was the final one
            control.should_log = control.should_evaluate = control.should_save = False
        elif event in ("on_step_end", "on_epoch_end"):
            if event == "on_epoch_end" and control.should_epoch_stop:
                source.set_epoch(self._epoch + 1)
                control.should_training_stop |= self._epoch + 1 >= state.num_train_epochs
            self.agree(control)
        elif event in self.due:
            self.agree(control)
        elif self.accumulation is not None:
            self._held.update(name for name in _STOPS if getattr(control, name))
            control.should_training_stop = control.should_epoch_stop = False

    def _join_job(self) -> None:
        trainer, client, session = self._trainer, self._client, self._client.session
        args, state, data = trainer.args, trainer.state, trainer.train_dataset
        if state.global_step:
            resuming.restore_position(trainer, self._entry)
        self.progress.list_unsent()
        self.progress.layout = {
            "the call of train()": client.turn("Trainer") + 1,
            **{name: str(getattr(args, name, None)) for name in _COMPARED},
            "elastic(workers=)": self.workers,
            "the length of train_dataset": len(data) if has_length(data) else None,
            "the data's seed": args.seed if args.data_seed is None else args.data_seed,
            "max_steps": state.max_steps,
        }
        require_compatible(TRAINER, client.features)
        if client.optimizers():
            refuse(TRAINER, OPTIMIZER)
        parts = {
            "step": state.global_step,
            "model": trainer.model,
            "ref_model": getattr(trainer, "ref_model", None),
            "optimizer": unwrap_optimizer(trainer.optimizer),
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
            "progress": self.progress,
            "source": self.batches.source,
        }
        self._state = State(client, parts)
        self.enter_context(self.saver.protect_state(self._state))
        if joins := session.outside:
            self._until_first_step.enter_context(set_temporarily(args, "eval_on_start", False))
        elif trainer.is_world_process_zero():
            total = trainer.get_total_train_batch_size(args)
            _LOG.info("each step trains %d samples, as on %d workers", total, self.workers)
        self._state.sync()
        if joins:  # it runs on_epoch_begin alone
            restore = partial(Received(Parts(parts)).restore, Parts(parts), session.rank)
            self._until_first_step.callback(restore, "joined", "the other ranks")

    def begin_step(self) -> Any:
        """Let nodes join and leave, and return a micro-batch of the next step, if there is one."""
        trainer, state, source = self._trainer, self._trainer.state, self.batches.source
        self.due.clear()
        self._until_first_step.close()
        if state.global_step >= state.max_steps or source.position[0] >= state.num_train_epochs:
            trainer.control.should_training_stop = True
            return None
        if self._epoch >= 0:
            self._state.step = state.global_step
            self._state.sync()
        step, batches = self.batches.load_step()
        self._epoch = source.position[0]
        self.accumulation = Accumulation(trainer, step, batches, self.workers, source.share[1])
        return batches[0]

    def _count_step(self, done: Accumulation) -> None:
        trainer, source, sums = self._trainer, self.batches.source, self.progress.sums
        state, (operations, tokens, unpadded) = trainer.state, done.sizes
        source.advance(done.step.samples)
        state.epoch = self._epoch + -(-source.position[1] // self.batches.width) / self.rounds
        if done.step.ends_epoch:
            source.set_epoch(self._epoch + 1)
            self._held.add("should_epoch_stop")
        kinds = {"no": 0, "non_padding": unpadded}
        sums["tokens"] += kinds.get(trainer.args.include_num_input_tokens_seen, tokens)
        sums.update(unpadded=unpadded, samples=done.step.samples, steps=1)
        state.num_input_tokens_seen = int(sums["tokens"])
        state.total_flos += operations

    def agree(self, control: Any) -> None:
        """Set each flag that any rank has set, and sum the loss of a step that has just ended."""
        done, self.accumulation = self.accumulation, None
        losses = torch.stack(done.losses).flatten().tolist() if done and done.losses else []
        if self._trainer.args.logging_nan_inf_filter:
            losses = list(filter(math.isfinite, losses))
        own = [bool(getattr(control, name)) or name in self._held for name in _FLAGS]
        loss, count, *votes = sum_numbers("decisions", [sum(losses), len(losses), *own])
        vars(control).update(zip(_FLAGS, map(bool, votes), strict=True))
        self._held.clear()
        self.due.discard("on_save")
        self.due.update(["on_evaluate"] * control.should_evaluate, ["log"] * control.should_log)
        if done is not None and count:
            loss *= done.step.batches / count / self.workers
            self.progress.sums.update(loss=loss, losses=1, train_loss=loss, train_losses=1)
            self._unlogged += len(losses)

    def log(self, logs: dict[str, Any], write: Callable[[], None]) -> None:
        """Call ``write``, with the job's loss in ``logs`` if they are the Trainer's own."""
        trainer, sums = self._trainer, self.progress.sums
        if is_due := "log" in self.due and {"loss", "learning_rate"} <= logs.keys():
            logs["loss"] = sums.pop("loss", math.nan) / sums.pop("losses", 1)
            self.due ^= {"log", "merge"}
        elif {"train_loss", "total_flos"} <= logs.keys():
            self.due.clear()
            logs["train_loss"] = sums["train_loss"] / max(1, sums["train_losses"])
            logs |= speed_metrics("train", self.progress.start, sums["samples"], sums["steps"])
            best = trainer.state.best_model_checkpoint
            deletes = trainer.is_world_process_zero() or trainer.args.save_on_each_node
            if not (deletes and best and Path(best).exists()):  # all but the best checkpoint
                self.enter_context(set_temporarily(trainer.args, "save_total_limit", None))
        write()
        if is_due:
            self._merge_logs({})  # if a subclass has logged only on process zero
            self.agree(trainer.control)

    def _merge_logs(self, logs: dict[str, Any]) -> None:
        """Replace what a subclass has measured on its node, as TRL's do, with the job's mean."""
        merged: dict[str, float] = {}
        if "merge" in self.due:
            self.due.remove("merge")
            found, self._unlogged = self._gather_numbers(logs), 0
            for key in logs:
                pairs = [(each[key], weight) for each, weight in found if weight and key in each]
                if any(value != logs[key] for value, _ in pairs):
                    merged[key] = sum(v * w for v, w in pairs) / sum(w for _, w in pairs)
        if any(base.__module__.startswith("trl.") for base in type(self._trainer).__mro__):
            counts = logs.keys() & {"num_tokens", "eval_num_tokens"}
            merged |= dict.fromkeys(counts, self.progress.sums["unpadded"])
        for entry in (logs, *self._trainer.state.log_history[-1:]):
            entry.update(merged)

    def _gather_numbers(self, values: dict[str, Any]) -> list[tuple[dict[str, float], int]]:
        plain = {k: v.item() if isinstance(v, np.number) else v for k, v in values.items()}
        own = {key: value for key, value in plain.items() if type(value) in (int, float)}
        offer = None if self._node.local_rank else (own, self._unlogged)
        found = self._client.session.gather("Trainer's metrics", offer)
        return [found[rank] for rank in sorted(found) if found[rank]]
