"""The steps of ``accelerate launch`` up to the start of the workers. Importing this is slow."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from typing import Any

from accelerate import utils
from accelerate.commands import launch
from accelerate.commands.config.config_args import load_config_from_file

from gradsum.worker.compat.missing import make_getter

_get_validator = make_getter("_validate_launch_command", library="accelerate")


def load(path: str) -> Any:
    """Return the configuration in a file."""
    return load_config_from_file(path)


def prepare_variables(path: str, flags: Mapping[str, object]) -> dict[str, str]:
    """Return the variables that ``accelerate launch`` with these flags changes for its workers."""
    words = [f"--{name}={value}" for name, value in flags.items()]
    parsed = launch.launch_command_parser().parse_args([f"--config_file={path}", *words, "script"])
    args, config, has_precision = _get_validator(launch)(parsed)
    if args.mixed_precision is False:  # YAML's reading of an unquoted no
        args.mixed_precision = "no"
    # No command is run, so none is looked for.
    args.mpirun_hostfile = None
    args.deepspeed_multinode_launcher = "standard"
    if args.use_deepspeed:
        fields = list(config.deepspeed_config)
        if has_precision:
            fields.append("mixed_precision")
        env = _prepare_deepspeed(args, fields)
    elif args.multi_gpu or args.use_fsdp or args.use_megatron_lm:
        env = _limit_nccl() | utils.prepare_multi_gpu_env(args)
    else:
        env = utils.prepare_simple_launcher_cmd_env(args)[1]
    return {name: str(value) for name, value in env.items() if os.environ.get(name) != value}


def _prepare_deepspeed(args: argparse.Namespace, fields: list[str]) -> dict[str, str]:
    if not utils.is_deepspeed_available():
        raise ImportError("distributed_type is DEEPSPEED, but DeepSpeed is not installed")
    args.deepspeed_fields_from_accelerate_config = ",".join(fields)
    env: dict[str, str] = utils.prepare_deepspeed_cmd_env(args)[1]
    return _limit_nccl() | env


def _limit_nccl() -> dict[str, str]:
    """Return the defaults without which ``Accelerator`` refuses some consumer GPUs."""
    if utils.check_cuda_p2p_ib_support():
        return {}
    return {"NCCL_P2P_DISABLE": "1", "NCCL_IB_DISABLE": "1"}
