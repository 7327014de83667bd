"""Makes ``enable_jit_checkpoint`` a decision of the whole job.

The stock callback saves and stops wherever a timer finds its rank, also in the middle of a step.
"""

from __future__ import annotations

from typing import Any

from transformers import TrainerCallback
from transformers.trainer_jit_checkpoint import JITCheckpointCallback


class SaveAndStop(TrainerCallback):  # type: ignore[misc]
    """Has all ranks save and stop at the end of the step in which one of them is asked to."""

    def __init__(self, stock: Any) -> None:
        self._stock = stock
        self._is_due = False

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        manager = self._stock.jit_manager
        if manager is not None and manager.is_checkpoint_requested:
            manager.is_checkpoint_requested = False
            control.should_save = control.should_training_stop = self._is_due = True

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._is_due = False

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self._is_due:  # with save_strategy="best", an evaluation has canceled the save
            control.should_save = True

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._stock.on_train_end(args, state, control)


def replace_jit_callback(trainer: Any, *, is_elastic: bool) -> None:
    """Take the stock callback out of a Trainer. An elastic job saves at SIGTERM by itself."""
    callbacks = trainer.callback_handler.callbacks
    for stock in [each for each in callbacks if type(each) is JITCheckpointCallback]:
        callbacks.remove(stock)
        if is_elastic:  # which gives SIGTERM back to the previous handler
            stock.on_train_end(trainer.args, trainer.state, trainer.control)
        else:
            callbacks.append(SaveAndStop(stock))
