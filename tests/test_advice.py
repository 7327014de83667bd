"""Under ``gradsum run``, advice names only options and commands that its user has."""

import ast
import logging
import re

import pytest

from gradsum import advice
from gradsum.deploy.cli.arguments import create_parsers
from gradsum.errors import StallTimeout, UsageError
from gradsum.log import TextFormatter
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.settings.table import options
from gradsum.worker.features import conflicts
from tests.support import ROOT

FOREIGN = re.compile(
    r"--(override-backend|journal|workers|jobs|relay|standalone)|gradsum (launch|coordinator)"
)
MET_UNDER_RUN = """scheduler/coordinator/changes/lost_relays.py
    worker/data_parallel/backend/stalls.py
    worker/data_parallel/node_group.py worker/embeddings/creation.py worker/features/conflicts.py
    scheduler/coordinator/resync.py worker/steps/bypass.py
    worker/huggingface/trainer.py""".split()


@pytest.fixture
def under_run(monkeypatch):
    monkeypatch.setenv("GRADSUM_DROP_IN", "1")


def list_texts(path):
    nodes = list(ast.walk(ast.parse((ROOT / path).read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = (n.value for n in nodes if isinstance(n, ast.Constant) and n not in docstrings)
    return [value for value in constants if isinstance(value, str)]


@pytest.mark.parametrize("path", MET_UNDER_RUN)
def test_no_message_names_another_launchers_options(under_run, path):
    assert not [text for text in list_texts(path) if FOREIGN.search(advice.adapt_advice(text))]


def test_errors_and_log_lines_are_adapted_only_under_run(monkeypatch):
    error = StallTimeout("late", hint="raise start_timeout")
    record = logging.makeLogRecord({"name": "a", "msg": "or set %s", "args": ("transport=tcp",)})
    assert str(error) == "late\n  hint: raise start_timeout"
    assert TextFormatter("").format(record).endswith("or set transport=tcp")
    monkeypatch.setenv("GRADSUM_DROP_IN", "1")
    assert str(error) == "late\n  hint: raise start_timeout (GRADSUM_START_TIMEOUT)"
    assert advice.adapt_advice(str(error)) == str(error) and error.hint == "raise start_timeout"
    assert TextFormatter("").format(record).endswith("or set GRADSUM_TRANSPORT=tcp")


def test_a_conflict_names_the_command_that_was_typed(under_run):
    with pytest.raises(UsageError, match=r"^gradsum run needs fixed members"):
        conflicts.refuse(conflicts.OVERRIDE, conflicts.ELASTIC)


def test_only_settings_without_an_option_are_given_as_variables():
    flags = create_parsers()[1]["run"]._option_string_actions
    assert set(advice.SETTINGS) <= {option.name for option in options()}
    assert not [name for name in advice.SETTINGS if f"--{name.replace('_', '-')}" in flags]


def test_failover_needs_no_start_by_hand(monkeypatch):
    monkeypatch.setenv(FAILOVER_VARIABLE, "1")
    error = UsageError("stopped", hint="start the coordinator and the job again")
    assert str(error) == "stopped\n  hint: wait for --failover to start the job again"
