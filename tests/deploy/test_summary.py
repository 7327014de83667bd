"""The numbers that ``gradsum run`` and ``gradsum top`` derive from workers' reports."""

from contextlib import closing

import pytest

from gradsum.deploy.run.summary import describe_run
from gradsum.system.progress_file import ProgressFile, Totals
from gradsum.system.summary_notes import Topic, Verdict, add_notes, write_verdict
from tests.deploy.statuses import Meter, member, status


def test_a_run_is_described_in_three_lines(tmp_path):
    (tmp_path / "progress-7").write_bytes(b"cut")
    assert describe_run(tmp_path, None) == describe_run(tmp_path / "missing", {}) == []
    for rank, totals in enumerate([Totals(11, 5.0, 10.0, 100, 0), Totals(0, 0, 0, 200, 100)]):
        with closing(ProgressFile(str(tmp_path), rank)) as file:
            file.write(totals)
    service = {"finished": [{"bottleneck": {"kind": "link", "text": "why"}}]}
    steps, traffic, bottleneck = describe_run(tmp_path, {"job": None, "service": service})
    assert steps.startswith("steps: 11, 500 ms each") and traffic.startswith("traffic: 75% ")
    assert bottleneck == "bottleneck: link (why)"
    for other in (None, {}, {"job": "restarted", "service": service}):
        assert describe_run(tmp_path, other)[2].startswith("bottleneck: unknown")


def test_the_general_path_counts_as_gradsum_but_not_as_shards(tmp_path):
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 10, 20, sealed=30).add(Totals(0, 0, 0, 0, 0, sealed=40)))
    _, traffic, bottleneck = describe_run(tmp_path, {"job": "a"})
    assert traffic.startswith("traffic: 80% ") and "went through gradsum" in traffic
    assert bottleneck.startswith("bottleneck: not measured")


@pytest.mark.parametrize(
    "more, waiting", [({}, 0.0), ({"deferred": 1.0}, None), ({"bypassed": True}, None)]
)
def test_top_times_optimizer_steps_and_omits_unmeasured_waiting(more, waiting):
    meter = Meter()
    for step in (2, 4):
        info = {"trained": (step, step / 2), "waited": 0.0} | more
        view = meter.json(status(member(0, 8 * step, step / 2, info=info)), step / 2)
    assert (view["step_seconds"], view["workers"][0]["waiting"]) == (0.5, waiting)


@pytest.mark.parametrize(
    ("verdict", "cause", "bottleneck"),
    [
        (Verdict("why", "Gloo", True), "chose Gloo for the remaining steps", "not measured"),
        (Verdict("why", "NCCL"), "since --compare ran some steps with NCCL", "unknown"),
        (Verdict("why"), "kept their own backend)", "unknown"),
    ],
)
def test_the_verdict_of_compare_explains_the_traffic(tmp_path, verdict, cause, bottleneck):
    with closing(ProgressFile(str(tmp_path), 9)) as file:
        file.write(Totals(11, 5.0, 10.0, 9, 91))
    write_verdict(str(tmp_path), 9, verdict)
    (tmp_path / "verdict-8").write_text('["cut')
    _, compare, traffic, last = describe_run(tmp_path, None)
    assert compare == "compare: why" and last.startswith(f"bottleneck: {bottleneck}")
    assert traffic.startswith("traffic: 9% ") and traffic.endswith(cause)


@pytest.mark.parametrize(("has_switched", "cache"), [(True, "was freed"), (False, "held 7 B")])
def test_the_summary_follows_the_verdict_of_compare_all(tmp_path, has_switched, cache):
    with closing(ProgressFile(str(tmp_path), 9)) as file:
        file.write(Totals(40, 5.0, 10.0, 0, 60, 40, 20, 10, 7))
    write_verdict(str(tmp_path), 9, Verdict("why", "NCCL", has_switched, "--compare-all"))
    _, compare, traffic, shards, _, last = describe_run(tmp_path, {"job": "a"})
    assert compare == "compare-all: why" and ", since --compare-all " in traffic
    assert shards.startswith("shards: in the steps with gradsum, ") and shards.endswith(cache)
    assert ("training continued with NCCL" in last) == has_switched


@pytest.mark.parametrize(
    "kind, sent, is_suggested", [("link", 9, True), ("link", 0, False), ("server", 9, False)]
)
def test_more_connections_are_suggested_if_tcp_links_are_the_limit(
    tmp_path, kind, sent, is_suggested
):
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 100, 0))
    network = dict.fromkeys(("gradients", "gradients_condensed", "sums", "sums_condensed"), sent)
    job = {"bottleneck": {"kind": kind, "text": "why"}, "network": network}
    assert ("raise --connections" in describe_run(tmp_path, job)[-1]) == is_suggested


@pytest.mark.parametrize(("kind", "is_named"), [("link", True), ("computation", False)])
def test_calls_that_block_are_named_beside_the_bottleneck(tmp_path, kind, is_named):
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 100, 0))
    for _ in range(2):
        add_notes(str(tmp_path), Topic.BLOCKED_SUMS, "sums block; do this")
    network = dict.fromkeys(("gradients", "gradients_condensed", "sums", "sums_condensed"), 9)
    last = describe_run(tmp_path, {"bottleneck": {"kind": kind, "text": "why"}, "network": network})
    assert last[-1] == f"bottleneck: {kind} (why)" + is_named * ". Also, sums block; do this"
