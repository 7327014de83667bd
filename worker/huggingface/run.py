"""One call of ``train()``: follows the Trainer's loop, and lets nodes join between its steps.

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

from transformers.trainer_utils import has_length

from gradsum.worker.calls.client import Client
from gradsum.worker.compat.fsdp import is_fsdp_module
from gradsum.worker.compat.huggingface import evaluate_and_save, has_own_ending
from gradsum.worker.data_parallel.local_sgd.synchronizer import reshard
from gradsum.worker.elastic.arrival import Received
from gradsum.worker.elastic.state import State
from gradsum.worker.features.conflicts import OPTIMIZER, TRAINER, refuse, require_compatible
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface.accumulation import Accumulation, set_temporarily
from gradsum.worker.huggingface.batches import Batches
from gradsum.worker.huggingface.logs import JobLogs
from gradsum.worker.huggingface.phases import Event, Phase, Phases
from gradsum.worker.huggingface.progress import Progress
from gradsum.worker.huggingface.resuming import stamp_state
from gradsum.worker.huggingface.saving import Saver
from gradsum.worker.huggingface.starting import Start
from gradsum.worker.huggingface.versions import compare_versions
from gradsum.worker.huggingface.voting import Ballot
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.parts import Parts, Resumed
from gradsum.worker.steps.saved_replicas import require_equal_replicas

_LOG = logging.getLogger("gradsum.worker")

_RESHARDING: Final = """on_train_begin on_step_end on_epoch_end on_evaluate on_predict
    on_save""".split()
_COMPARED: Final = """per_device_train_batch_size gradient_accumulation_steps dataloader_drop_last
    train_sampling_strategy max_grad_norm average_tokens_across_devices load_best_model_at_end
    metric_for_best_model bf16 fp16""".split()


class Run(ExitStack):
    """Follows the events of the Trainer's loop. Leaving it restores the arguments.

    Attributes:
        workers: The job's full size.
        rounds: The micro-batches of an epoch on each of that many ranks.
        epochs: The epochs that those need.
        ignored_keys: The argument ``ignore_keys_for_eval`` of ``train()``.
    """

    batches: Batches
    rounds: int
    epochs: int
    ignored_keys: list[str] | None
    _state: State

    def __init__(self, client: Client, node: Node, trainer: Any, start: Start) -> None:
        super().__init__()
        self._client, self._node, self._trainer, self._start = client, node, trainer, start
        self.workers, self.tracker = start.workers, start.tracker
        self.enter_context(start.hide_false_warnings())
        self.progress = Progress(trainer)
        self.saver = Saver(client, node, trainer, start.tracker)
        self.accumulation: Accumulation | None = None
        self.phases = Phases()
        self._ballot = Ballot()
        self._logs = JobLogs(client, node, trainer, self.progress)
        self._is_sharded = False
        self._epoch = -1  # of this rank's last step
        self._leader: int | None = None  # as all ranks have agreed
        self._fence: int | None = None  # the last one before this rank's last step
        self._is_making_up = self._has_stopped = False
        self._until_first_step = self.enter_context(ExitStack())
        self._until_next_event = self.enter_context(ExitStack())
        self._until_on_save = self.enter_context(ExitStack())

    def expect_on_save(self, writer: int | None = None) -> None:
        """Note that all ranks reach ``on_save``, in which the rank ``writer`` is process zero."""
        if self.phases.process(Event.SAVE) and writer is not None:
            self._until_on_save.enter_context(
                set_temporarily(self._trainer.leadership, "writer", writer)
            )

    def expect_nothing(self) -> None:
        """Note that no further event is collective, since a step begins or the job ends."""
        self._until_on_save.close()
        self.phases.process(Event.RESET)

    def begin_event(self, event: str, values: dict[str, Any]) -> None:
        """Give the callbacks of an event the values of the whole job."""
        self._until_next_event.close()
        if event == "on_train_begin":
            self._trainer.state.num_train_epochs = self.epochs
            self._client.features.get(Resumed).position = self._trainer.state.global_step, 0
            self._trainer._gradsum_attach_replica()
            self._is_sharded = any(map(is_fsdp_module, self._trainer.model.modules()))
        elif event == "on_step_end" and self.accumulation is not None:
            self._count_step(self.accumulation)
        elif event == "on_evaluate" and self.phases.is_collective(event):
            self._logs.share_metrics(values["metrics"])
        elif event == "on_save" and self.phases.is_collective(event):
            self._agree_on_leader()  # the last one may have been lost in the save
        elif event == "on_log":
            if self.phases.process(Event.MERGE_LOGS):
                self._logs.average(values["logs"])
            self._logs.set_token_counts(values["logs"])

    def end_event(self, event: str, control: Any) -> None:
        """Turn what the callbacks of an event have decided into one decision for all nodes."""
        if event in _RESHARDING:
            self._reshard()
        if event == "on_save" and self.phases.is_collective(event):
            self._until_on_save.close()
        if event == "on_train_end":
            self.tracker.end_stage()
        if event == "on_train_begin":
            self._join_job()
        elif event == "on_pre_optimizer_step":
            self._trainer._gradsum_backward_check.check_step(self._trainer.state.global_step + 1)
            self._ballot.hold_stops(control)
        elif event == "on_step_end":
            self.saver.record_boundary()
            self._vote(control)
        elif event == "on_epoch_end":
            self._end_epoch(control)
        elif self.phases.is_collective(event):
            self._await_callbacks()
            self._vote(control)
        elif self.phases.current is Phase.IN_STEP:
            self._ballot.hold_stops(control)

    def _reshard(self) -> None:
        """Free the weights that FSDP keeps after a forward pass, which one node may run alone."""
        if self._is_sharded:
            reshard(self._trainer.model)

    def _await_callbacks(self) -> None:
        """Wait for a leader that uploads or predicts, which a vote would evict as a late node."""
        self._client.session.gather("Trainer's callbacks", None)

    def _agree_on_leader(self) -> None:
        """Let all ranks of a node take over the reporting at the same event. Collective."""
        hosts, output_dir = self._trainer._gradsum_hosts, self._trainer.args.output_dir
        self._leader = min(hosts.gather_ranks("Trainer's leader", output_dir))
        self._trainer.callback_handler.set_leader(self._leader)
        self._reshard()

    def _end_epoch(self, control: Any) -> None:
        if self._is_making_up:
            control.should_log = False  # the losses are gone
        elif self._epoch < 0:  # the checkpoint was the final one
            control.should_log = control.should_evaluate = control.should_save = False
            return
        elif control.should_epoch_stop:
            self.batches.source.set_epoch(self._epoch + 1)
            if self._epoch + 1 >= self._trainer.state.num_train_epochs:
                control.should_training_stop = True
        self.progress.sums["epoch ended"] = self._trainer.state.global_step
        self.saver.record_boundary()
        self._await_callbacks()
        self._vote(control)
        if control.should_training_stop:  # one node will save the model alone
            require_equal_replicas(self._client, [self._trainer.model])

    def _join_job(self) -> None:
        trainer, client, session = self._trainer, self._client, self._client.session
        args, state, data = trainer.args, trainer.state, trainer.train_dataset
        self._start.restore()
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
        self.enter_context(trainer._gradsum_backward_check.watch_model(trainer.model))
        self._state = State(client, parts)
        self.enter_context(self.saver.protect_state(self._state))
        joins = session.outside
        if not joins and trainer.is_world_process_zero():
            total = trainer.get_total_train_batch_size(args)
            _LOG.info("each step trains %d samples, as on %d workers", total, self.workers)
        self._state.sync()
        self._start.announce()
        stamp_state(trainer)
        # Early stopping would count another evaluation.
        is_counted = self.progress.due is not None and args.metric_for_best_model is not None
        if self.progress.due is not None:
            with set_temporarily(self, "_is_making_up", True):
                self._make_up(self.progress.due)
        if joins:  # it runs on_epoch_begin alone
            restore = partial(Received(Parts(parts)).restore, Parts(parts), session.rank)
            self._until_first_step.callback(restore, "joined", "the other ranks")
        if joins or is_counted:
            self._until_next_event.enter_context(set_temporarily(args, "eval_on_start", False))

    def _make_up(self, due: list[str]) -> None:
        """Evaluate, save and stop as the job was about to when it saved its checkpoint."""
        trainer = self._trainer
        args, state, control = trainer.args, trainer.state, trainer.control
        for name in control.state()["args"]:
            setattr(control, name, name in due)
        self.saver.record_boundary()
        self.progress.due = None
        self._agree_on_leader()
        self._vote(control)
        evaluate_and_save(trainer, self.ignored_keys)
        stops = control.should_epoch_stop or control.should_training_stop
        if "on_epoch_end" in due and (stops or state.global_step >= state.max_steps):
            trainer.callback_handler.on_epoch_end(args, state, control)
            evaluate_and_save(trainer, self.ignored_keys)
        self.expect_nothing()
        self._has_stopped = control.should_training_stop

    def begin_step(self) -> Any:
        """Let nodes join and leave, and return a micro-batch of the next step, if there is one."""
        trainer, state, source = self._trainer, self._trainer.state, self.batches.source
        self.expect_nothing()
        self._until_first_step.close()
        is_over = self._has_stopped or state.global_step >= state.max_steps
        if is_over or source.position[0] >= state.num_train_epochs:
            trainer.control.should_training_stop = True
            return None
        if self._epoch >= 0:
            self._state.step = state.global_step
            self._state.sync()
        if self._fence != self._client.session.roster.fence:
            self._fence = self._client.session.roster.fence
            compare_versions(self._client, self._node)
            self._agree_on_leader()
        step, batches = self.batches.load_step()
        self._epoch = source.position[0]
        self.accumulation = Accumulation(trainer, step, batches, self.workers, source.share[1])
        self.phases.process(Event.BEGIN_STEP)
        return batches[0]

    def _count_step(self, done: Accumulation) -> None:
        trainer, source, sums = self._trainer, self.batches.source, self.progress.sums
        state, (operations, tokens, unpadded) = trainer.state, done.sizes
        source.advance(done.step.samples)
        rounds = math.ceil(source.position[1] / self.batches.width)
        state.epoch = self._epoch + rounds / self.rounds
        if done.step.ends_epoch:
            source.set_epoch(self._epoch + 1)
            self._ballot.request_epoch_stop()
        kinds = {"no": 0, "non_padding": unpadded}
        sums["tokens"] += kinds.get(trainer.args.include_num_input_tokens_seen, tokens)
        sums.update(unpadded=unpadded, samples=done.step.samples, steps=1)
        state.num_input_tokens_seen = int(sums["tokens"])
        state.total_flos += operations

    def _vote(self, control: Any) -> None:
        """Agree on the flags of ``control``, and sum the loss of a step that has just ended."""
        done, self.accumulation = self.accumulation, None
        losses = [] if done is None else done.read_losses()
        leads = self._leader == self._node.rank
        loss, count, has_leader = self._ballot.vote(control, [sum(losses), len(losses), leads])
        self.phases.process_vote(log=control.should_log, evaluate=control.should_evaluate)
        if done is not None and count:
            self._logs.add_step(loss * (done.step.batches / count / self.workers), len(losses))
        if not has_leader:
            self._agree_on_leader()

    def log(self, logs: dict[str, Any], write: Callable[[], None]) -> None:
        """Call ``write``, with the job's loss in ``logs`` if they are the Trainer's own."""
        if {"loss", "learning_rate"} <= logs.keys() and self.phases.process(Event.BEGIN_LOG):
            self._logs.set_loss(logs)
            write()
            if self.phases.process(Event.MERGE_LOGS):  # a subclass has logged on process zero only
                self._logs.average({})
            self._reshard()
            self._vote(self._trainer.control)
            return
        if {"train_loss", "total_flos"} <= logs.keys():
            self.phases.process(Event.RESET)
            self.saver.keep_last_step()
            self._logs.set_summary(logs)
            self._limit_final_deletion()
        write()

    def _limit_final_deletion(self) -> None:
        """Let the Trainer delete all checkpoints but the best one only where that one exists."""
        trainer, best = self._trainer, self._trainer.state.best_model_checkpoint
        deletes = trainer.is_world_process_zero() or trainer.args.save_on_each_node
        has_best = deletes and best and Path(best).exists()
        gate = self.tracker.may_delete if has_best else lambda: False
        self.enter_context(set_temporarily(trainer.leadership, "gates", {"end": gate}))
        if best and trainer.args.save_total_limit == 1:
            may_delete = gate()
            self.saver.hide_last_step(best, deletes=may_delete)
            # Another ending passes no gate, and would leave no checkpoint here.
            if deletes and not may_delete and has_own_ending(trainer):
                self.enter_context(set_temporarily(trainer.args, "save_total_limit", None))
