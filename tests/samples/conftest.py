"""The fixtures that the samples of several releases share."""

import pytest
import torch

import gradsum.torch


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    gradsum.torch.init_node_group("gloo")
    yield
    torch.distributed.destroy_process_group()
    gradsum.shutdown()
