"""The manual and its plot show the figures of one result file."""

import re

import pytest

import gradsum
from benchmarks import manual
from benchmarks.__main__ import main, parse_arguments, select_rows
from benchmarks.driver import Options, compute_result
from benchmarks.harness.errors import Failed
from benchmarks.harness.results import describe_processor, digest_rows, read_results, write_results
from benchmarks.rows import HEADLINES
from tests.benchmarks.timings import find_row, make_timings

PAGE = """\
<!-- ours byteps-10g -->
| a | b |
|---|---|
| outdated |

<!-- all byteps-1* | {contender} | {time} | -->
| a | b |
|---|---|

The end.
"""
SMALL_MANUAL = """\
<!-- run -->

Outdated.

<!-- ours 1g sum-* | {name} | {speedup:.0f} | -->
| row | speedup |
|---|---|
"""
SETUP = "cores (Xeon) without a GPU, with Python 3.11.2, torch 2.13.0"


@pytest.fixture(scope="module")
def published():
    return read_results(manual.RESULTS)


def measure(name, seconds):
    row = find_row(name)
    return compute_result(row, make_timings(row, seconds), Options())


@pytest.mark.parametrize("page", manual.PAGES, ids=lambda page: page.name)
def test_the_tables_are_those_of_the_result_file(page, published):
    text = page.read_text("utf-8")
    assert manual.fill_page(text, published) == text, "run python -m benchmarks publish"


def test_the_plots_are_those_of_the_result_file(published):
    rows = {row["name"]: row for row in published["rows"]}
    pages = "".join(page.read_text("utf-8") for page in manual.PAGES)
    plots = manual.list_plots()
    assert {path.name for path in manual.PLOTS.iterdir()} == set(plots)
    for file, names in plots.items():
        assert digest_rows([rows[n] for n in names]).encode() in (manual.PLOTS / file).read_bytes()
        assert f"images/paper/{file})" in pages


def test_the_result_file_has_the_cited_rows_of_clean_commits(published):
    assert {row["name"] for row in published["rows"]} == manual.list_cited_rows()
    for first in (row.get("run", published) for row in published["rows"]):
        assert all(len(run["commit"]) == 40 for run in (first, *first.get("resumed", ())))
    assert '"/' not in manual.RESULTS.read_text("utf-8"), "it names no path of a machine"


def test_a_table_has_a_line_for_each_contender():
    text = manual.fill_page(PAGE, {"rows": [measure("byteps-10g", [0.25, 1.25, 0.5])]})
    assert [line for line in text.splitlines() if line[:3] not in ("<!-", "| a", "|--", "")] == [
        "| 10 Gbit/s | `byteps-10g` | 250 ms | Gloo 500 ms | 2.00 |",
        "| the same, keys | `byteps-10g` | 1.25 s |  | 0.40 |",
        "| gradsum | 250 ms |",
        "| gradsum, keys | 1.25 s |",
        "| Gloo | 500 ms |",
        "The end.",
    ]


def test_a_table_needs_known_and_measured_rows():
    with pytest.raises(Failed, match="not measured: byteps-10g"):
        manual.fill_page(PAGE, {"rows": [{"name": "byteps-10g", "skipped": "no root"}]})
    with pytest.raises(Failed, match="names 'unknown'"):
        manual.fill_page(PAGE.replace("byteps-10g", "unknown"), {"rows": []})


@pytest.mark.parametrize(
    ("published_speedup", "speedup", "code"),
    [(1.4, 1.36, 0), (1.4, 1.3, 0), (1.4, 1.25, 1), (1.3, 0.5, 1)],
    ids=["holds", "noise", "broken", "a goal"],
)
def test_only_a_broken_guard_fails_a_run(
    copied_manual, tmp_path, capsys, published_speedup, speedup, code
):
    run = make_run("b", 2)
    assert publish(tmp_path, run, measure_all(["1g"], published_speedup), "--reason", "*", "a") == 0
    write_results(tmp_path / "run.json", run, measure_all(["1g", "shm"], speedup))
    assert main(["show", str(tmp_path / "run.json")]) == code
    said = capsys.readouterr().err
    assert (f"1g is {speedup}, which misses its guard" in said) == bool(code)
    assert "shm has no guard on Xeon, 2 cores" in said


@pytest.fixture
def copied_manual(tmp_path, monkeypatch):
    """A manual of one table and no plot, with the rows of one run. Returns its page."""
    page = tmp_path / "page.md"
    page.write_text(SMALL_MANUAL)
    monkeypatch.setattr(manual, "PAGES", (page,))
    monkeypatch.setattr(manual, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(manual, "list_plots", dict)
    write_results(manual.RESULTS, {}, [])
    assert publish(tmp_path, make_run("a", 1), measure_all(["1g", "sum-int8", "sum-topk"], 2)) == 0
    return page


def make_run(letter, day, cores=2):
    machine = {"processor": "Xeon", "cores": cores, "python": "3.11.2", "torch": "2.13.0"}
    return {"machine": machine, "commit": 40 * letter, "date": f"2030-01-0{day}T12:00:00+00:00"}


def measure_all(names, speedup):
    return [measure(name, [1.0, speedup]) for name in names]


def publish(folder, run, rows, *options):
    write_results(folder / "run.json", run, rows)
    return main(["publish", str(folder / "run.json"), *options])


def read_figures(page):
    """Return each row's speedup, with the first letter of its commit."""
    text, results = page.read_text(), read_results(manual.RESULTS)
    assert manual.fill_page(text, results) == text
    commits = {row["name"]: row.get("run", results)["commit"][0] for row in results["rows"]}
    return {name: f"{n} at {commits[name]}" for name, n in re.findall(r"\| (\S+) \| (\d) \|", text)}


def read_setup(page):
    return page.read_text().splitlines()[2]


def test_a_run_of_some_rows_replaces_and_joins_the_published_ones(copied_manual, tmp_path):
    assert read_setup(copied_manual) == f"Measured on 2 {SETUP}."
    kept = read_results(manual.RESULTS)["rows"][0]
    assert publish(tmp_path, make_run("b", 2), measure_all(["sum-int8", "sum-topk", "shm"], 3)) == 0
    expected = {"1g": "2 at a", "sum-int8": "3 at b", "sum-topk": "3 at b"}
    assert read_figures(copied_manual) == expected
    copied_manual.write_text(copied_manual.read_text().replace("ours 1g", "ours 1g 1g-keys"))
    assert publish(tmp_path, make_run("c", 3, 8), measure_all(["1g-keys", "sum-topk"], 4)) == 0
    expected |= {"1g-keys": "4 at c", "sum-topk": "4 at c"}
    assert read_figures(copied_manual) == expected
    assert read_setup(copied_manual) == f"Measured on 2 cores (Xeon) or 8 {SETUP}."
    assert read_results(manual.RESULTS)["rows"][0] == kept
    assert main(["publish"]) == 0 and read_figures(copied_manual) == expected
    assert publish(tmp_path, make_run("d", 4), measure_all(expected, 5)) == 0
    assert read_figures(copied_manual) == dict.fromkeys(expected, "5 at d")
    assert read_setup(copied_manual) == f"Measured on 2 {SETUP}."


def test_a_lost_guard_is_published_only_with_its_reason(copied_manual, tmp_path, capsys):
    files = manual.RESULTS, manual.GUARDS, copied_manual
    before = [path.read_bytes() for path in files]
    run, rows = make_run("b", 2), measure_all(["1g", "sum-topk"], 1)
    for options in (), ("--reason", "1g", "Why."), ("--reason", "*", " "):
        assert publish(tmp_path, run, rows, *options) == 1
        assert "sum-topk is 1, which misses its guard" in capsys.readouterr().err
        assert [path.read_bytes() for path in files] == before
    assert publish(tmp_path, run, rows, "--reason", "1g", "One.", "--reason", "sum*", "Two.") == 0
    assert main(["publish"]) == 0
    losses = read_results(manual.GUARDS)["losses"]
    assert [(loss["date"], loss["rows"], loss["reason"]) for loss in losses] == [
        ("2030-01-02", {"1g": [2, 1]}, "One."),
        ("2030-01-02", {"sum-topk": [2, 1]}, "Two."),
    ]


def test_a_later_file_replaces_a_figure_that_lost_its_guard(copied_manual, tmp_path):
    write_results(tmp_path / "again.json", make_run("b", 3), measure_all(["1g"], 2))
    rows = measure_all(["1g"], 1)
    assert publish(tmp_path, make_run("b", 2), rows, str(tmp_path / "again.json")) == 0


def test_small_losses_do_not_add_up_even_in_an_uncited_row(copied_manual, tmp_path, capsys):
    before, run = manual.RESULTS.read_bytes(), make_run("b", 2)
    codes = [publish(tmp_path, run, measure_all(["shared"], s)) for s in (10, 9, 8, 6.9)]
    assert codes == [0, 0, 0, 1] and "than the best figure, 10," in capsys.readouterr().err
    assert manual.RESULTS.read_bytes() == before


def test_another_processor_needs_a_reason_and_leaves_the_guards(copied_manual, tmp_path):
    other, rows = make_run("b", 2, cores=1), measure_all(["1g", "sum-int8", "sum-topk"], 1)
    assert publish(tmp_path, other, rows) == 1
    assert publish(tmp_path, other, rows, "--reason", "*", "One core.") == 0
    assert publish(tmp_path, other, rows) == 0
    assert publish(tmp_path, make_run("c", 3), rows) == 1


def test_a_run_is_not_resumed_on_another_processor(tmp_path, capsys):
    write_results(tmp_path / "run.json", make_run("a", 1), measure_all(["1g"], 2))
    assert main(["run", "1g", "--resume", f"--results={tmp_path / 'run.json'}"]) == 1
    assert "was measured on Xeon, 2 cores" in capsys.readouterr().err


def test_a_run_whose_rows_are_all_replaced_is_not_named(copied_manual, tmp_path):
    assert publish(tmp_path, make_run("b", 2, 8), measure_all(["1g"], 3)) == 0
    assert publish(tmp_path, make_run("c", 3, 8), measure_all(["sum-int8", "sum-topk"], 3)) == 0
    assert read_setup(copied_manual) == f"Measured on 8 {SETUP}."


def test_new_rows_of_several_runs_are_published_together(copied_manual, tmp_path):
    copied_manual.write_text(copied_manual.read_text().replace("ours 1g", "ours 1g 1g-keys shm"))
    write_results(tmp_path / "b.json", make_run("b", 2), measure_all(["1g", "1g-keys"], 3))
    write_results(tmp_path / "c.json", make_run("c", 3), measure_all(["1g", "shm"], 4))
    assert main(["publish", str(tmp_path / "b.json"), str(tmp_path / "c.json")]) == 0
    assert read_figures(copied_manual) == {
        "1g": "4 at c",
        "1g-keys": "3 at b",
        "shm": "4 at c",
        "sum-int8": "2 at a",
        "sum-topk": "2 at a",
    }


def test_a_plot_is_redrawn_with_the_rows_of_both_runs(copied_manual, tmp_path, monkeypatch):
    drawn = []
    plots = {"a.png": ["1g"], "b.png": ["sum-int8", "sum-topk"]}
    monkeypatch.setattr(manual, "list_plots", lambda: plots)
    monkeypatch.setattr("benchmarks.__main__._draw_plots", lambda rows, _: drawn.extend(rows))
    assert publish(tmp_path, make_run("b", 2), measure_all(["sum-topk"], 3)) == 0
    assert {row["name"]: row["figure"] for row in drawn} == {"sum-int8": 2, "sum-topk": 3}


@pytest.mark.parametrize(
    ("cited", "names", "failed", "message"),
    [
        ("1g 1g-keys", ["1g"], [], "not measured: 1g-keys;"),
        ("1g", ["1g"], ["sum-topk"], "not measured: sum-topk;"),
        ("1g", [], ["shm"], "no measured row"),
    ],
)
def test_an_unusable_run_is_not_published(copied_manual, capsys, cited, names, failed, message):
    copied_manual.write_text(copied_manual.read_text().replace("ours 1g", f"ours {cited}"))
    before = [path.read_bytes() for path in (manual.RESULTS, copied_manual)]
    rows = measure_all(names, 3) + [{"name": name, "failed": "1 wrong element"} for name in failed]
    assert publish(copied_manual.parent, make_run("b", 2), rows) == 1
    assert message in capsys.readouterr().err
    assert [path.read_bytes() for path in (manual.RESULTS, copied_manual)] == before


@pytest.mark.parametrize(
    ("speedup", "verdict"), [(1.06, "wins"), (1.054, "ties"), (0.946, "ties"), (0.94, "loses")]
)
def test_a_headline_has_its_verdict_and_its_range(speedup, verdict):
    row = measure("1g", [1.0, speedup]) | {"figures": [speedup, 1.2, 0.9]}
    page = "<!-- first 1g | {verdict} | {range} | -->\n| a | b |\n|---|---|\n"
    assert manual.fill_page(page, {"rows": [row]}) == f"{page}| {verdict} | 0.90 to 1.20 |\n"


def select_names(word):
    suites = (select_rows(parse_arguments([suite, word])) for suite in ("paper", "cuda"))
    return {row.name for rows in suites for row in rows}


def test_the_summary_fits_five_minutes_and_one_command_selects_its_rows():
    page = manual.SUMMARY.read_text("utf-8")
    assert len(re.sub(r"<!--.*-->|\]\(.*?\)|\|", " ", page).split()) <= 1000
    shown = set(re.findall(r"`(\S+)` \|$", page, re.MULTILINE))
    assert select_names("summary") == shown == set(HEADLINES)
    assert select_names("manual") == manual.list_cited_rows()


def test_each_row_stands_once():
    text = "".join(page.read_text("utf-8") for page in manual.PAGES)
    assert [name for name in manual.list_cited_rows() if text.count(f"| `{name}` |") != 1] == []


def test_all_rows_were_measured_on_one_host_with_the_last_release(published):
    firsts = [row.get("run", published) for row in published["rows"]]
    machines = [run["machine"] for first in firsts for run in (first, *first.get("resumed", ()))]
    assert len({(each["processor"], each["kernel"], each["memory"]) for each in machines}) == 1
    assert {each["gradsum"] for each in machines} == {gradsum.__version__}


def test_each_headline_is_the_median_of_three_jobs(published):
    rows = {row["name"]: row for row in published["rows"]}
    for name in HEADLINES:
        _, median, _ = sorted(rows[name]["figures"])
        assert rows[name]["figure"] == median


@pytest.mark.parametrize(
    ("name", "family", "expected"),
    [("AMD EPYC", 26, "AMD EPYC, Zen 5"), ("Xeon", 6, "Xeon, family 6, model 85")],
)
def test_a_processor_is_named_with_its_generation(name, family, expected):
    cpuinfo = f"processor\t: 0\ncpu family\t: {family}\nmodel\t\t: 85\nmodel name\t: {name}\n"
    assert describe_processor(cpuinfo) == expected
