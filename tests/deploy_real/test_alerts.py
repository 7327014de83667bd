"""Which of the alerting rules fire, as promtool evaluates them on series with a sample a minute."""

import json
import subprocess

import pytest

from tests.scheduler.metrics import DASHBOARD

pytestmark = pytest.mark.deploy

TRAINS = "1+5x1500"
HANGS = "1+5x2 11x1500"
DIES = {"steps": "1+5x2 stale", "there": "1x2 stale"}


def coordinator(instance, steps=TRAINS, there="1x1500", up="1x1500", **more):
    """Return the series of a coordinator whose job is called default, as unnamed jobs are."""
    labels = f'instance="{instance}",job="gradsum"'
    series = {
        f"up{{{labels}}}": up,
        f'gradsum_coordinator_info{{{labels},release="0.9.0"}}': there,
        f'gradsum_state{{{labels},job_name="default",state="running"}}': there,
        f'gradsum_steps_total{{{labels},job_name="default",role="worker",number="0"}}': steps,
    }
    return series | {f"gradsum_{name}{{{labels}}}": values for name, values in more.items()}


DEAD = coordinator("a", **DIES, up="1x2 0x1500")
DEAD_SERVER = {'up{instance="s",job="gradsum"}': "1x2 0x30"}
CASES = {  # the series, and the alerts with their instances at some minutes
    "a healthy job": (coordinator("a") | DEAD_SERVER, {1: [], 20: []}),
    "a long first step": (coordinator("a", "0x12 1+1x20"), {1: [], 12: [], 14: [], 20: []}),
    "steps of four minutes": (coordinator("a", "7x3 8x3 9x3 10x3"), dict.fromkeys(range(15), ())),
    "the next job's first step": (
        coordinator("a", "9 stale _x2 0x20"),
        dict.fromkeys(range(15), ()),
    ),
    "a hang": (coordinator("a", HANGS), {5: [], 8: [("JobStalled", "a")]}),
    "a hang beside a job of the same name": (
        coordinator("a") | coordinator("b", HANGS),
        {8: [("JobStalled", "b")]},
    ),
    "a dead coordinator": (
        DEAD,
        {3: [], 4: [("CoordinatorDown", "a")], 1460: [("NoCoordinator", "")]},
    ),
    "a dead one beside another": (DEAD | coordinator("b"), {20: [("CoordinatorDown", "a")]}),
    "a restart": (coordinator("a", there="1 stale 1x20", up="1 0 1x20"), {1: [], 2: [], 3: []}),
    "a removed target": (coordinator("a", **DIES, up="1x2 stale"), {9: [("NoCoordinator", "")]}),
    "too few servers at one of two": (
        coordinator("a", shared_servers="2x9", min_servers="1x9")
        | coordinator("b", shared_servers="2x9", min_servers="3x9"),
        {5: [("TooFewServers", "b")]},
    ),
}


def expect(minute, alerts):
    samples = [
        {"labels": f'{{alertname="Gradsum{name}"{where and f',instance="{where}"'}}}', "value": 1}
        for name, where in alerts
    ]
    query = 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
    return {"expr": query, "eval_time": f"{minute}m", "exp_samples": samples}


@pytest.mark.parametrize("case", CASES)
def test_the_right_alerts_fire(tmp_path, case):
    series, moments = CASES[case]
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [expect(*moment) for moment in moments.items()],
    }
    rules = str(DASHBOARD.with_name("alerts.yml"))
    file = tmp_path / "test.yml"
    file.write_text(
        json.dumps({"rule_files": [rules], "evaluation_interval": "1m", "tests": [test]})
    )
    done = subprocess.run(
        ["promtool", "test", "rules", file], text=True, capture_output=True, timeout=120
    )
    assert done.returncode == 0, done.stdout + done.stderr
