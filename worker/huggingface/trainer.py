"""The methods that ``elastic`` puts in front of those of a Trainer."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch.nn.parallel import DistributedDataParallel
from transformers import TrainingArguments

from gradsum.errors import UsageError
from gradsum.torch import attach
from gradsum.worker.compat.fsdp import is_fsdp_module
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface import checkpoints, refusals
from gradsum.worker.huggingface.accumulation import set_temporarily
from gradsum.worker.huggingface.backward_check import BackwardCheck
from gradsum.worker.huggingface.batches import Batches
from gradsum.worker.huggingface.callbacks import Callbacks
from gradsum.worker.huggingface.final_model import SavingTrainer
from gradsum.worker.huggingface.jit_checkpoint import replace_jit_callback
from gradsum.worker.huggingface.leadership import Leadership
from gradsum.worker.huggingface.run import Run
from gradsum.worker.huggingface.starting import Start
from gradsum.worker.session.global_session import default


class ElasticTrainer(SavingTrainer):
    """A mixin for a Trainer whose process group is one node of the job.

    Its names hide those of the user's class, so a new one must begin with ``_gradsum_`` or ``__``.
    """

    elastic_workers: int | None = None
    elastic_run: Run | None = None
    __replica: Any = None  # the attached DistributedDataParallel or FSDP2 model
    __frozen: Sequence[Any] = ()  # the parameters that DistributedDataParallel does not sum
    __wraps = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        refusals.require_supported_class(type(self))
        given = [each for each in (*args, *kwargs.values()) if isinstance(each, TrainingArguments)]
        for arguments in given:
            refusals.require_supported_arguments(arguments)
        if default.client is None or (node := default.client.features.find(Node)) is None:
            raise UsageError(
                "an elastic Trainer needs the process group of its node",
                hint="call gradsum.torch.init_node_group() before creating the TrainingArguments",
            )
        self.__client, self.__node = default.client, node
        self._gradsum_prepare_saving(default.client, node)
        self.leadership = Leadership(self.__client)
        self._gradsum_backward_check = BackwardCheck(self.__client)
        for arguments in given:  # for on_init_end
            self.leadership.bind_arguments(arguments)
            if not node.local_rank:  # the Trainer now creates it on the leader only
                os.makedirs(arguments.output_dir, exist_ok=True)
        super().__init__(*args, **kwargs)
        self.leadership.bind_arguments(self.args)
        self.callback_handler = Callbacks(self.__client, node, self)
        replace_jit_callback(self, is_elastic=self.__client.session.elastic)

    def create_accelerator_and_postprocess(self) -> None:
        super().create_accelerator_and_postprocess()
        self.accelerator.backward = self._gradsum_backward_check.wrap_backward(
            self.accelerator.backward
        )

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train as the base class does. Resuming with True starts afresh if nothing is saved."""
        refusals.require_supported_arguments(self.args)
        self.leadership.bind_arguments(self.args)
        if self.hp_search_backend is not None:
            refusals.refuse("hyperparameter_search()")
        if self.is_fsdp_enabled and not self.accelerator.is_fsdp2:
            refusals.refuse("FSDP1", "set fsdp_config={'version': 2}")
        if self.get_tp_size() > 1:
            refusals.refuse("tensor parallelism")
        if self.args.n_gpu > 1 or self.args.world_size != self.__node.size:
            hint = "start a worker for each GPU with gradsum launch, or set use_cpu=True"
            refusals.refuse("a Trainer that does not use the node's process group", hint)
        if any(c.peft_type == "ADALORA" for c in getattr(self.model, "peft_config", {}).values()):
            refusals.refuse("AdaLoRA, whose importance scores a new node would lack")
        if any(parameter.requires_grad for parameter in self.__frozen):  # since the last call
            self.model_wrapped, self.__replica = self.model, None
        if not self.__client.session.outside:
            self._gradsum_hosts.gather_ranks("Trainer's hosts", self.args.output_dir)
        start = Start(self.__client, self.__node, self, resume_from_checkpoint)
        self._gradsum_has_finished_training = False
        with Run(self.__client, self.__node, self, start) as run:
            run.ignored_keys = args[1] if len(args) > 1 else kwargs.get("ignore_keys_for_eval")
            run.batches = Batches(self.__client, self, super().get_train_dataloader(), run.workers)
            with set_temporarily(self, "elastic_run", run):
                try:
                    output = super().train(start.path, *args, **kwargs)
                except Exception as error:
                    run.saver.rescue_state(error)
                    raise
        self._gradsum_finish_training()
        return output and output._replace(training_loss=output.metrics["train_loss"])

    def _gradsum_attach_replica(self) -> None:
        """Have the prepared model's gradients summed between the nodes."""
        modules, known = list(self.model_wrapped.modules()), self.__replica
        if self.__client.session.alone or getattr(known, "module", known) in modules:
            return
        found = [m for m in modules if is_fsdp_module(m) or isinstance(m, DistributedDataParallel)]
        self.__wraps = not found  # Accelerate does not wrap the model of a single GPU
        if not any(map(is_fsdp_module, found)):
            self.__frozen = [p for p in self.model.parameters() if not p.requires_grad]
        options = self.accelerator.ddp_handler.to_kwargs()
        self.__replica = attach(
            found[0] if found else DistributedDataParallel(modules[0], **options)
        )

    def get_train_dataloader(self) -> Any:
        if self.elastic_run is not None:
            return self.elastic_run.batches.view
        workers = self.elastic_workers or self.__node.places
        return Batches(self.__client, self, super().get_train_dataloader(), workers).view

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        """Skip nothing, since the run's batches already continue at the saved position."""
        if self.elastic_run is not None:
            return dataloader
        return super().get_resumed_dataloader(dataloader, num_batches)

    def get_total_train_batch_size(self, args: Any) -> int:
        run = self.elastic_run
        workers = run.workers if run else self.elastic_workers or self.__node.places
        return int(args.train_batch_size * args.gradient_accumulation_steps * workers)

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        values = super().set_initial_training_values(args, dataloader)
        if self.elastic_run is None:
            return values
        self.elastic_run.epochs, _, *sizes, self.elastic_run.rounds, steps = values
        endless = 2**40  # also of epochs, which a node that joins may have yet to learn
        return endless, endless, *sizes, endless * args.gradient_accumulation_steps, steps

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: Any) -> Any:
        if self.elastic_run is None:
            return super().get_batch_samples(epoch_iterator, num_batches, device)
        placeholder = self.elastic_run.begin_step()
        return [] if placeholder is None else [placeholder] * num_batches, None

    def training_step(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        if self.elastic_run is None or self.elastic_run.accumulation is None:
            return super().training_step(model, *args, **kwargs)
        if any(parameter.requires_grad for parameter in self.__frozen):
            hint = "freeze them in on_train_begin, so that DistributedDataParallel knows them"
            refusals.refuse("unfreezing parameters that were frozen before train()", hint)
        step = partial(super().training_step, self.__replica if self.__wraps else model)
        with self._gradsum_backward_check.watch_batches():
            return self.elastic_run.accumulation.run_batches(step, self.__replica)

    def floating_point_ops(self, inputs: Any) -> Any:
        is_counted = self.elastic_run is not None and self.elastic_run.accumulation is not None
        return 0 if is_counted else super().floating_point_ops(inputs)

    def log(self, logs: dict[str, Any], start_time: float | None = None) -> None:
        if (run := self.elastic_run) is None:
            super().log(logs, start_time)
        else:
            run.log(logs, partial(super().log, logs, start_time and run.progress.start))

    def is_world_process_zero(self) -> Any:
        return self.leadership.is_process_zero()

    def _gradsum_around_load_best_model(self, load: Callable[[], None]) -> None:
        if self.elastic_run is None:
            load()
        else:
            self.elastic_run.saver.keep_last_step()
            checkpoints.load_best_model(self.__client, self.__node, self, load)
