"""Which test shows which case from the field, and which promise of the manual.

Cases have numbers; a test that covers one carries its number in its name, as do the scenarios of
``tests/e2e/scenarios``. Every case of the kinds in scope is listed as shown or, with the reason, as
left for later. Promises are those of docs/failures.md and docs/compatibility.md.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.scenarios import collect

TESTS = Path(__file__).parents[1]

IN_SCOPE: Final = {
    "api-semantics": (5, 8, 25, 26, 28, 29, 40, 50, 53, 56, 64, 68, 95, 100),
    "numerics": (2, 7, 10, 14, 17, 22, 31, 38, 47, 55, 58, 59, 65, 74, 80, 98),
    "dtype-shape": (1, 23, 49, 67, 71, 73, 79, 94),
    "lifecycle": (16, 41, 62, 86),
    "launcher": (19, 34, 85, 89, 92, 101),
    "config": (35, 46, 61),
    "failure": (4, 20, 32, 37, 52, 76),
    "network": (11, 13, 77, 83),
    "security": (70, 91, 97),
}

ALSO: Final = (43, 44)
"""Cases of other kinds that are shown already."""

LATER: Final = {
    31: "asynchronous mode is not built",
    37: "asynchronous mode and its bound on staleness are not built",
    38: "error feedback is not built",
    58: "quantising compressors are not built",
    74: "random-k is not built",
    80: "error feedback is not built",
    98: "error feedback is not built",
}

PARTS_LATER: Final = {
    17: "on a real device: tests/gpu/run.sh",
    49: "compressors beyond casts, which pass complex numbers through",
    65: "200 steps with top-k and 1-bit",
}

SHOWN: Final = {
    1: "c01_bfloat16_model_and_mean",
    2: "c02_ranks_agree_about_skipping c02_ddp_ranks_agree_about_skipping",
    4: "e2e/test_lost_members.py::test_c04_a_killed_worker_is_named_to_the_others "
    "e2e/test_lost_members.py::test_c04_a_silent_worker_is_named_after_the_lease "
    "e2e/test_lost_members.py::test_c04_a_killed_rank_ends_stock_ddp_by_name "
    "e2e/test_elastic.py::test_e2_survivors_go_on_within_three_seconds_with_equal_weights "
    "sim/test_rules_members.py::test_e3_what_a_rank_has_added_stays_and_is_in_the_divisor",
    5: "c05_schedulers_accept_the_wrapped_optimizer",
    7: "c07_duplicate_rows_of_a_sparse_gradient c07_sparse_gradients_under_ddp",
    8: "c08_two_optimizers_with_the_same_names",
    10: "c10_memory_is_free_after_the_wait",
    11: "e2e/test_lost_members.py::"
    "test_c11_a_rank_that_comes_back_while_servers_are_busy_is_served "
    "e2e/test_elastic.py::test_e1_a_worker_that_starts_again_comes_with_the_state_of_the_others",
    13: "c13_thousands_of_results_outstanding",
    14: "c14_what_is_read_right_after_a_step_is_whole",
    16: "c16_jobs_follow_each_other_on_one_service c16_a_second_job_is_refused_at_once "
    "deploy/test_standalone.py::test_c16_a_service_outlives_a_killed_job_and_forgets_it",
    17: "c17_gradients_of_a_device_are_pushed_and_read_in_time "
    "c17_buckets_of_a_device_are_pushed_and_read_in_time",
    19: "deploy/test_standalone.py::test_c19_the_failing_rank_is_named_and_gives_the_code "
    "deploy/test_standalone.py::test_c19_a_crashed_server_fails_the_job",
    20: "e2e/test_lost_members.py::"
    "test_c20_others_take_over_from_a_killed_server_and_a_new_one_from_the_last "
    "e2e/test_lost_members.py::"
    "test_c20_c89_a_killed_coordinator_is_named_and_servers_end_when_told",
    22: "c22_unused_parameters_do_not_move",
    23: "c23_sparse_gradient_that_is_empty_on_one_rank",
    25: "c25_discarded_gradients_never_reach_an_update",
    26: "c26_optimizer_state",
    28: "c28_uneven_batches c28_a_rank_that_left_is_named "
    "c28_three_ranks_join_one_after_the_other c28_ddp_join_with_uneven_batches "
    "c28_horovods_join_with_uneven_batches "
    "c28_ddp_on_the_backend_joins_with_uneven_batches",
    29: "c29_accumulation_windows",
    32: "scheduler/test_registry.py::test_c32_a_mismatch_names_the_tensor_and_both_sides",
    34: "deploy/test_standalone.py::test_c34_a_signal_ends_everything "
    "deploy/test_standalone.py::test_c34_a_killed_launcher_takes_everything_along",
    35: "c35_slices_are_whole_elements c35_bad_sizes_are_refused_at_init "
    "test_config.py::test_c35_bad_sizes_are_refused_with_the_variables_name",
    40: "c40_unfrozen_and_added_parameters c40_ddp_is_wrapped_again_for_late_parameters",
    41: "c41_a_skipped_step_leaves_nothing_in_flight",
    43: "c43_thousands_of_small_tensors",
    44: "worker/test_parameters.py::test_c44_compiled_names_are_plain_names",
    46: "c46_all_processes_agree_on_the_placement",
    47: "c47_a_second_push_is_the_next_round",
    49: "c49_complex_gradients",
    50: "c50_activation_checkpointing_of_a_shared_layer",
    52: "c52_push_pull_from_many_threads",
    53: "c53_hooks_fire_under_compile c53_cross_barrier_under_compile c53_ddp_under_compile "
    "c53_hooks_that_a_compiled_model_does_not_call_are_an_error",
    55: "c55_a_new_temporary_each_time",
    56: "c56_checkpoint_round_trip",
    59: "sim/test_rules_slots.py::test_s1_a_duplicate_counts_once",
    61: "c61_credit_smaller_than_a_slice "
    "test_config.py::test_c61_credit_zero_is_refused_from_every_source",
    62: "c62_results_belong_to_the_caller",
    64: "c64_no_sync_around_backward_only",
    65: "c65_all_ranks_get_the_same_bits the_same_bits_on_every_run_with_four_ranks",
    67: "c67_conjugated_and_negated_views",
    68: "c68_replaced_parameters",
    70: "e2e/test_keys.py::test_c70_members_with_keys_sum_and_strangers_hear_nothing "
    "proto/test_keys.py::test_a_secret_that_is_none_or_everybodys_is_refused",
    71: "c71_memory_layouts_differ_between_ranks",
    73: "c73_two_gibibytes_and_more scheduler/test_slicing_large.py::"
    "test_c73_slices_of_three_gibibytes_cover_every_byte_once",
    76: "scheduler/test_admission.py::test_c76_late_messages_of_a_dead_process_do_not_revive_it",
    77: "scheduler/test_daemon.py::test_c77_bursts_of_messages_are_all_answered",
    79: "c79_parameters_without_elements",
    83: "e2e/test_addresses.py::test_c83_a_job_over_ipv6 "
    "e2e/test_addresses.py::test_c83_a_name_of_both_kinds_means_ipv4",
    85: "deploy/test_standalone.py::test_c85_a_port_that_is_taken_is_named "
    "deploy/test_standalone.py::test_c85_the_same_port_again_at_once "
    "deploy/test_standalone.py::test_c85_twenty_launchers_at_once",
    86: "c86_init_and_shutdown_again_and_again "
    "c86_ranks_begin_again_without_waiting_for_each_other",
    89: "deploy/test_standalone.py::test_c89_a_good_job_ends_with_0_soon_after_the_last_worker "
    "deploy/test_standalone.py::test_c89_daemons_by_hand_stay_and_end_with_0_on_sigterm",
    91: "deploy/test_standalone.py::test_c91_everything_listens_on_loopback_only",
    92: "deploy/test_launch.py::test_c92_values_arguments_and_interpreter_arrive_unchanged "
    "deploy/test_launch.py::test_c92_rank_variables_win_over_inherited_ones",
    94: "c94_metrics",
    95: "c95_step_with_a_closure",
    97: "scheduler/test_daemon.py::test_c97_junk_and_other_protocols_harm_nobody",
    100: "c100_nothing_to_train",
    101: "c101_one_worker_with_and_without_a_service "
    "deploy/test_standalone.py::test_c101_one_worker_has_its_process_to_itself",
}

FAILURES: Final = {
    "messages are lost, repeated, delayed or reordered": "sim/test_safety.py::test_seeds "
    "chaos/test_chaos.py::test_faults_with_and_without_keys_lose_nothing_and_stop_nobody",
    "a server fails": "e2e/test_lost_members.py::"
    "test_c20_others_take_over_from_a_killed_server_and_a_new_one_from_the_last",
    "a server does not acknowledge the plan": "scheduler/test_core_joining.py::"
    "test_a_server_that_lives_and_takes_no_plan_holds_nobody_up",
    "workers cannot resolve the address of a server": "e2e/test_addresses.py::"
    "test_a_server_whose_name_no_worker_knows_is_given_up_and_the_job_goes_on",
    "a worker fails": "e2e/test_lost_members.py::test_c04_a_killed_worker_is_named_to_the_others "
    "e2e/test_elastic.py::test_e2_survivors_go_on_within_three_seconds_with_equal_weights",
    "a failed worker is restarted": "e2e/test_elastic.py::"
    "test_e1_a_worker_that_starts_again_comes_with_the_state_of_the_others",
    "a worker gets SIGTERM": "e2e/test_elastic.py::test_e1_workers_come_later_to_free_places_and_"
    "leave_and_each_sample_is_trained_once_an_epoch",
    "Slurm signals the launcher": "deploy/test_launch.py::"
    "test_slurms_warning_before_a_job_is_requeued_reaches_the_workers",
    "a process is suspended": "e2e/test_lost_members.py::"
    "test_c04_a_silent_worker_is_named_after_the_lease",
    "a process is busy in C code": "scheduler/test_core_busy.py::"
    "test_who_is_busy_for_minutes_is_waited_for_and_that_is_said_once",
    "a process hangs": "e2e/test_flight.py::"
    "test_a_rank_that_stays_away_is_named_by_the_records_of_all",
    "the coordinator fails": "e2e/test_restarts.py::"
    "test_f6_weights_are_those_of_a_run_without_the_outage",
    "the coordinator moves": "e2e/test_restarts.py::"
    "test_a_coordinator_that_comes_back_under_its_name_with_another_address_is_found",
    "the coordinator was suspended": "e2e/test_restarts.py::"
    "test_nobody_is_lost_by_a_coordinator_that_was_stopped_for_longer_than_the_lease",
    "the coordinator's disk fails": "scheduler/test_journal_file.py::"
    "test_f16_a_failing_disk_stops_new_names_only_until_it_works",
    "ranks disagree about a broadcast": "worker/test_broadcast.py::"
    "test_ranks_that_name_other_tensors_get_the_same_error "
    "worker/test_broadcast.py::test_ranks_that_name_other_roots_get_the_same_error",
    "a connection has no valid key": "proto/test_keys.py::"
    "test_who_is_turned_away_is_counted_and_named_with_a_remedy",
    "another program sends data": "e2e/test_junk.py::test_c97_peers_that_talk_nonsense",
    "another protocol version": "e2e/test_junk.py::"
    "test_another_protocol_version_is_refused_with_both_named",
}

COMPATIBILITY: Final = {
    "a plain loop": "thirty_steps_equal_the_single_process",
    "attach": "ddp_equals_the_single_process",
    "the backend": "stock_ddp_on_the_backend_equals_the_single_process "
    "many_calls_at_once_and_smaller_groups",
    "FSDP2 on the backend": "fsdp2_and_hsdp_on_the_backend_equal_the_single_process",
    "FSDP2 inside each node": "fsdp2_by_its_hook_equals_the_single_process",
    "Lightning, accelerate, Trainer": "e2e/test_frameworks.py::test_frameworks_train_the_digits",
    "Horovod": "a_horovod_loop_equals_the_single_process",
    "BytePS": "a_byteps_ddp_loop_equals_the_single_process "
    "a_byteps_cross_barrier_loop_equals_the_single_process",
    "torchrun": "e2e/test_frameworks.py::"
    "test_under_torchrun_the_coordinators_address_is_all_it_takes",
    "ranks of other launchers": "test_launchers.py::"
    "test_a_process_has_the_place_that_its_launcher_gave_it",
    "static_graph, gradient_as_bucket_view": "ddp_static_graph_and_bucket_views",
    "find_unused_parameters, buffers": "ddp_unused_parameters_and_buffers",
    "no_sync()": "ddp_accumulation_without_sync",
    "join()": "c28_ddp_join_with_uneven_batches c28_ddp_on_the_backend_joins_with_uneven_batches",
    "GradScaler": "c02_ddp_ranks_agree_about_skipping",
    "several models, Compression.bf16": "ddp_bf16_on_the_wire_and_two_models",
    "optimizers, parametrizations, checkpointing": "habits_by_ddp",
    "parameters that are unfrozen later": "c40_ddp_is_wrapped_again_for_late_parameters",
    "torch.compile": "c53_ddp_under_compile",
    "sparse gradients": "c07_sparse_gradients_under_ddp "
    "c23_sparse_gradient_that_is_empty_on_one_rank",
    "copies of the model": "a_copy_of_an_attached_model_is_torchs_own",
    "a rank that is killed": "e2e/test_lost_members.py::"
    "test_c04_a_killed_rank_ends_stock_ddp_by_name",
    "a rank that does not take part": "a_rank_that_stays_away_ends_the_backward_pass",
    "a tensor of other ranks": "tensors_of_some_ranks_only",
}


def test_every_case_in_scope_is_shown_or_left_for_a_reason() -> None:
    wanted = {number for numbers in IN_SCOPE.values() for number in numbers} | set(ALSO)
    assert not SHOWN.keys() & LATER.keys()
    assert SHOWN.keys() | LATER.keys() == wanted
    assert PARTS_LATER.keys() <= SHOWN.keys()


@pytest.mark.parametrize("case", [*SHOWN, *FAILURES, *COMPATIBILITY])
def test_the_tests_of_a_case_exist(case: int | str) -> None:
    scenarios = {name.partition("[")[0] for name in collect()}
    for test in (SHOWN | FAILURES | COMPATIBILITY)[case].split():
        file, _, name = test.rpartition("::")
        if file:
            assert re.search(rf"^def {name}\(", (TESTS / file).read_text(), re.MULTILINE), test
        else:
            assert name in scenarios, test


def test_scenarios_with_a_number_are_in_the_table() -> None:
    found = {name.partition("[")[0] for name in collect()}
    for name in found:
        if match := re.match(r"c(\d+)_", name):
            shown = SHOWN[int(match[1])].split()
            assert any(name.startswith(each) for each in shown), name
