"""Gives pytest the option ``--costs``, which lists the files that took the most time."""

import os
from collections import Counter, defaultdict
from contextlib import suppress

import psutil
import pytest

from tests.support import forks


def read_processor_time():
    """Return the processor seconds of this process, its fork servers, and their ended children."""
    seconds = sum(os.times()[:4])
    for server in forks.servers.values():
        with suppress(psutil.NoSuchProcess):
            seconds += sum(psutil.Process(server.process.pid).cpu_times()[:4])
    return seconds


class Costs:
    """Measures each test where it runs, and adds the reports up by file."""

    def __init__(self, count):
        self._count = count
        self._files = defaultdict(Counter)
        self._refusals = Counter()
        self._used = 0.0

    def pytest_collection_finish(self):
        self._used = read_processor_time()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":  # xdist sends a report's attributes along
            used = read_processor_time()
            report.processor_time = used - self._used
            report.starts = [line for each in forks.servers.values() for line in each.read_log()]
            self._used = used
        return report

    def pytest_runtest_logreport(self, report):
        name = report.nodeid.partition("::")[0]
        cost = self._files[name]
        cost["wall"] += report.duration
        cost["processor"] += getattr(report, "processor_time", 0.0)
        for line in getattr(report, "starts", ()):
            if line == "forked":
                cost["forks"] += 1
            else:
                self._refusals[f"{name}: {line}"] += 1

    def pytest_terminal_summary(self, terminalreporter):
        write = terminalreporter.write_line
        terminalreporter.section("costliest files")
        write("seconds    CPU  forks")
        rows = sorted(self._files.items(), key=lambda row: -row[1]["wall"])[: self._count]
        rows.append(("all files", sum(self._files.values(), Counter())))
        for name, cost in rows:
            write(f"{cost['wall']:7.1f} {cost['processor']:6.1f} {cost['forks']:6}  {name}")
        for reason, count in self._refusals.most_common(self._count):
            write(f"{count:7} not forked in {reason}")


def pytest_addoption(parser):
    parser.addoption("--costs", type=int, metavar="N", help="list the N files that took longest")


def pytest_configure(config):
    if config.option.costs:
        config.pluginmanager.register(Costs(config.option.costs))
