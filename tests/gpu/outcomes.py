"""A plugin of pytest that appends a line of JSON for each test as soon as that has ended."""

import json
from pathlib import Path


class Writer:
    def __init__(self, path):
        self.path = path

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            self.write(report, seconds=round(report.duration, 1), **dict(report.user_properties))

    def pytest_collectreport(self, report):
        if report.failed:
            self.write(report)

    def write(self, report, **fields):
        entry = {"test": report.nodeid, "outcome": report.outcome, **fields}
        with self.path.open("a") as file:
            print(json.dumps(entry | {"reason": report.longreprtext}), file=file)


def pytest_addoption(parser):
    parser.addoption("--outcomes", type=Path, help="the file to which outcomes are appended")


def pytest_configure(config):
    if not hasattr(config, "workerinput"):  # xdist's workers report to their controller
        config.pluginmanager.register(Writer(config.option.outcomes))
