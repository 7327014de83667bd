"""Lets a program of ``results.run_programs`` call ``init_node_group`` without a launcher."""

from __future__ import annotations

import functools
from pathlib import Path

import torch.distributed as dist

import gradsum.torch
from tests.support.process_groups import KEPT


def in_nodes(size):
    """Run a program within the process group of a node of ``size`` ranks."""

    def decorate(function):
        folder = f"node-{function.__name__}"

        @functools.wraps(function)
        def run():
            Path(folder).mkdir(exist_ok=True)
            gradsum.torch.init_node_group("gloo")
            KEPT.append(dist.group.WORLD)
            try:
                return function()
            finally:
                dist.destroy_process_group()

        run.variables = {"GRADSUM_NODE": folder, "GRADSUM_NODE_SIZE": str(size)}
        return run

    return decorate
