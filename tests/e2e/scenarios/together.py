"""Scenarios one after the other in one job: their optimizers and names stay beside each other."""

from __future__ import annotations

from typing import Final

from tests.e2e.scenarios import api_semantics, config, dtypes, numerics
from tests.e2e.stage import Stage, scenario

ACTS: Final = (
    numerics.ranks_agree_about_skipping,
    api_semantics.schedulers_accept_the_wrapped_optimizer,
    numerics.unused_parameters_do_not_move,
    api_semantics.accumulation_windows,
    api_semantics.unfrozen_and_added_parameters,
    api_semantics.activation_checkpointing_of_a_shared_layer,
    api_semantics.no_sync_around_backward_only,
    dtypes.memory_layouts_differ_between_ranks,
    api_semantics.step_with_a_closure,
    numerics.parameters_used_on_some_ranks_only,
    dtypes.several_dtypes_in_one_optimizer,
    config.packing_begins_at_the_first_fence,
)


@scenario(limit=40.0)
def many_optimizers_in_one_job(stage: Stage) -> None:
    for act in ACTS:
        act(stage)
