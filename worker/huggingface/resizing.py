"""Gives a node that joins the job's full size, which it learns only with the job's state."""

from __future__ import annotations

from typing import Any

from gradsum.worker.elastic.arrival import Received
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.parts import Parts


def adopt_size(trainer: Any, workers: int, *, has_own_scheduler: bool) -> int:
    """Derive the batches and the schedule from another size, and return the new ``max_steps``.

    Args:
        has_own_scheduler: Whether the script has created the scheduler, and not the Trainer.
    """
    run = trainer.elastic_run
    run.workers = workers
    run.batches.resize(workers)
    trainer.callback_handler.train_dataloader = run.batches.view
    steps: int = trainer.set_initial_training_values(trainer.args, run.batches.view)[-1]
    if steps != trainer.state.max_steps and not has_own_scheduler:
        scheduler, trainer.lr_scheduler = trainer.lr_scheduler, None  # the State keeps this object
        parts = Parts({"optimizer": unwrap_optimizer(trainer.optimizer), "scheduler": scheduler})
        before = Received(parts)
        trainer.create_scheduler(num_training_steps=steps)
        vars(scheduler).update(vars(trainer.lr_scheduler))
        trainer.lr_scheduler = scheduler
        before.restore(parts, trainer.args.process_index, "joined", "the other ranks")
    return steps
