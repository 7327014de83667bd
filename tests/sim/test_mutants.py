"""The simulator finds planted bugs within 1,000 seeds; the real code passes the same seeds."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from gradsum.proto import kernels
from tests.sim import cluster
from tests.sim.cluster import run
from tests.sim.condensed import draw_large
from tests.sim.machines import place_in_sites, settle
from tests.sim.mutants import MUTANTS as REST
from tests.sim.mutants import go_on_when_stored
from tests.sim.mutants_condensing import CONDENSING
from tests.sim.mutants_drain import DRAIN
from tests.sim.mutants_recovery import RECOVERY
from tests.sim.mutants_relay import RELAYS
from tests.sim.mutants_running import RUNNING
from tests.sim.mutants_sites import SITES
from tests.sim.mutants_takeover import TAKEOVER
from tests.sim.running import running as with_values
from tests.sim.workload import Job, draw

MUTANTS = REST | TAKEOVER | RELAYS | RUNNING | RECOVERY | DRAIN | CONDENSING | SITES
SEEDS = 1_000
IN_CI = list(MUTANTS)[::5]

FIRST = {
    "c1_a_server_ignores_a_failed_sum": 2,
    "c1_a_server_ignores_failed_records": 1,
    "c1_a_worker_drops_what_it_cannot_decode": 12,
    "c1_a_worker_ignores_failed_records": 3,
    "c1_the_sequence_of_frames_is_not_checked": 2,
    "c1_the_sequence_of_records_is_not_checked": 1,
    "c2_a_busy_peer_counts_as_stalled": 36,
    "c2_a_server_has_no_progress_timer": 2,
    "c2_silence_has_no_timeout": 24,
    "c2_the_handshake_has_no_timeout": 13,
    "c4_a_fetch_of_a_newer_epoch_is_dropped": 155,
    "c4_a_full_backlog_drops_pushes": 6,
    "c4_a_held_broadcast_is_dropped": 7,
    "c4_a_sum_of_a_newer_epoch_is_dropped": 20,
    "c4_a_takeover_drops_pushes": 5,
    "c4_a_takeover_drops_releases": 23,
    "c4_a_takeover_drops_backup": 12,
    "c4_the_backlog_drops_records": 11,
    "c5_fetch_is_not_repeated": 6,
    "c5_stored_is_not_repeated": 21,
    "c5_sums_are_not_repeated_in_a_new_epoch": 17,
    "e1_a_rank_waits_for_sums_of_domains_that_it_is_not_in": 4,
    "e2_a_forced_epoch_begins_anew_at_the_servers": 1,
    "e2_a_worker_does_not_push_again_under_a_forced_plan": 6,
    "e3_parked_frames_wait_for_ranks_that_are_gone": 20,
    "e3_ranks_that_are_gone_are_still_owed_sums": 17,
    "e3_what_a_rank_has_added_is_forgotten_with_it": 20,
    "e5_a_condensed_sum_is_not_kept": 6,
    "e5_a_root_keeps_no_copy_of_what_it_broadcasts": 21,
    "e8_plan_adopted_without_its_table": 12,
    "f1_credit_returns_only_the_condensed_bytes": 3,
    "i5_sum_of_an_old_epoch_taken": 17,
    "l1_a_sum_is_acknowledged_when_the_relay_has_it": 48,
    "l1_stable_is_said_when_the_ranks_here_have_used_a_sum": 6,
    "l2_a_relay_reports_that_its_ranks_have_used_what_it_has": 158,
    "l3_the_push_speaks_for_those_who_are_left": 20,
    "l4_the_successor_of_a_relay_is_owed_nothing": 11,
    "l8_an_early_sum_outlives_the_index_of_its_shard": 53,
    "l8_an_heir_begins_at_the_fence": 20,
    "l8_an_heir_is_owed_nothing": 5,
    "l8_the_push_of_an_heir_counts_beside_that_of_the_lost_shard": 4,
    "r1_a_sum_changes_while_it_is_on_its_way": 44,
    "r3_memory_that_a_rank_reads_is_used_again": 101,
    "r3_nobody_keeps_what_only_a_lost_rank_has_read": 30,
    "r3_what_an_adopted_value_has_is_added_again": 9,
    "s1_a_push_has_bit_planes_at_every_level": 8,
    "s2_rows_of_zeros_are_not_written_to_the_accumulator": 3,
    "s3_one_buffer_for_two_rounds": 5,
    "s3_the_condensed_form_of_an_older_sum_is_sent": 4,
    "s4_a_sum_goes_to_ranks_outside_of_its_domain": 2,
    "s4_all_readers_get_the_level_of_the_first": 16,
    "s4_broadcast_goes_on_before_stable": 5,
    "s5_no_pull": 3,
    "s6_later_is_the_end": 6,
    "v5_mask_ignored": 17,
    "v5_the_divisor_of_a_domain_is_the_world": 2,
}
"""Seeds to try before the others: the cheapest that find the bug. A change of the simulator moves
them: the test prints the new ones."""

LOSSES = (
    "e2_",
    "e3_",
    "e4_",
    "e5_",
    "s5_",
    "i5_",
    "sum_of_a_newer",
    "new_epoch",
    "takeover",
    "fetch",
    "report",
)
"""Parts of the names of bugs that show only when ranks or servers are killed."""


LATE = {"faults": "late", "aimed": True}
EPOCHS = LATE | {"faults": "epochs"}
ORDERED = {"park": 100_000}
FOCUS = {
    "e5_a_condensed": (LATE, "failures"),
    "s6_parked": (ORDERED, ""),
    "drain": ({}, "fences drains"),
    "i5_": (EPOCHS, ""),
    "v5_mask": (LATE, "fences absent"),
    "e3_parked": (LATE | ORDERED, "losses"),
    "e3_": (LATE, "losses"),
    "e8_": (LATE, "fences late"),
    "l1_a_sum": (LATE, "relay_losses"),
    "l1_stable": (LATE, "relay_losses failures"),
    "l2_": (LATE, "relay_follows"),
    "l3_": (LATE, "machines losses"),
    "l8_the_push": (LATE, ""),
    "l8_an_heir": (LATE, ""),
    "r1_a_sum": (LATE | {"placed": True}, "failures"),
    "r3_nobody": (LATE, "in_turn"),
    "r3_memory": (LATE | {"placed": True}, "failures"),
    "failed": ({"faults": "full"}, ""),
    "c1_": ({"faults": "mangles"}, ""),
    "progress_timer": ({"faults": "hangs"}, ""),
    "c2_a_busy": ({"faults": "pauses"}, ""),
    "drops_backup": (LATE, "losses failures"),
    "takeover": (LATE, "failures"),
    "a_fetch": (LATE, "failures"),
    "fetch": (EPOCHS, "failures"),
    "drops_records": (EPOCHS, ""),
    "sum_of_a_newer": (LATE, "losses"),
    "new_epoch": (LATE, "losses"),
}
"""For rare bugs, by the first part of the name that matches: options to set in each job, and those
that a job of at least three workers must have to be worth a run."""


def focus_of(name: str) -> tuple[dict, str]:
    return next((focus for part, focus in FOCUS.items() if part in name), ({}, ""))


def job_of(name: str, seed: int) -> Job:
    """Return the job of a seed, of the kind in which a planted bug can show."""
    if name in CONDENSING:
        job = draw_large(seed)
    elif name in RUNNING or "backup" in name or "running" in name:
        job = with_values(seed, losses=True)
    elif name in RELAYS:
        job = settle(draw(seed, losses=True), seed)
    elif name in SITES:
        job = place_in_sites(draw(seed, losses=True), seed)
    elif name in DRAIN:
        job = draw(seed)
        job.drains = tuple(range(job.servers - 1))
    else:
        job = draw(seed, losses=any(part in name for part in LOSSES))
    return replace(job, **{"faults": "all"} | focus_of(name)[0])


def find_bug(name: str, seeds: Iterable[int]) -> tuple[int, Exception] | None:
    """Return the first seed that fails with a planted bug, and its error."""
    with pytest.MonkeyPatch.context() as patch:
        MUTANTS[name](patch)
        for seed in seeds:
            job, needed = job_of(name, seed), focus_of(name)[1].split()
            if needed and (job.workers < 3 or not all(getattr(job, each) for each in needed)):
                continue
            try:
                run(job)
            except Exception as error:  # a wrong value, a hang, or whatever escaped
                return seed, error
    return None


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[] if name in IN_CI else pytest.mark.long) for name in MUTANTS],
)
def test_planted_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if name in CONDENSING and kernels.native is None:
        pytest.skip("needs the C extension")
    monkeypatch.setattr(cluster, "LIMIT", 30.0)  # short: most bugs show as a hang
    found = find_bug(name, [FIRST.get(name, 0), *range(SEEDS)])
    assert found is not None, f"{name} lives through {SEEDS} seeds"
    seed, error = found
    print(f"{name}: seed {seed}, {type(error).__name__}: {str(error).splitlines()[0][:100]}")
    assert not isinstance(error.__cause__, TypeError | AttributeError), "it does not fit the code"
    if name == "c4_a_held_broadcast_is_dropped":
        go_on_when_stored(monkeypatch)  # harmless by itself
    run(job_of(name, seed))  # without the planted bug the seed passes


def test_enough_bugs_are_planted() -> None:
    assert len(MUTANTS) >= 10


@pytest.mark.long
@pytest.mark.timeout(0)
def test_the_real_code_passes_the_same_seeds() -> None:
    for seed in range(SEEDS):
        run(draw(seed))
        run(draw(seed, losses=True))
