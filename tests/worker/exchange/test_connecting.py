"""The error of a connection that fails while it is created."""

import sys

import pytest

from gradsum.errors import ConfigError
from gradsum.worker.exchange.gloo import connect_in_background


def lose_store():
    raise RuntimeError("the store has closed")


def test_the_failure_of_the_job_comes_before_its_consequence():
    def check():
        raise ConfigError("the ranks disagree", hint="start them alike")

    with pytest.raises(ConfigError, match="the ranks disagree"):
        connect_in_background(lose_store, check)


def test_a_healthy_job_gets_the_error_of_the_connection():
    with pytest.raises(RuntimeError, match="the store has closed"):
        connect_in_background(lose_store, lambda: None)


def test_an_exit_on_the_connecting_thread_ends_the_wait():
    with pytest.raises(SystemExit):
        connect_in_background(sys.exit, lambda: None)
