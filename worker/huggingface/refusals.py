"""Names the trainers and arguments that cannot be elastic, before training begins."""

from __future__ import annotations

import os
import sys
from typing import Any, Final, NoReturn

from gradsum.errors import UsageError
from gradsum.worker.compat.library_versions import require_version, warn_if_untested

_RESTART: Final = "start the stock trainer with gradsum run --max-restarts N, and let it resume"
_LOADING: Final = ("get_train_dataloader", "get_batch_samples")


def refuse(what: str, hint: str = f"omit it, or {_RESTART}") -> NoReturn:
    """Raise the UsageError for an unsupported class or option."""
    raise UsageError(f"gradsum.huggingface.elastic() does not support {what}", hint=hint)


def require_supported_class(cls: Any) -> None:
    """Raise UsageError unless ``cls`` is a Trainer that leaves its batches to the base class."""
    require_version("huggingface.elastic", "transformers")
    warn_if_untested("huggingface.elastic", "transformers")
    bases = getattr(cls, "__mro__", type(cls).__mro__)
    if any(base.__module__.startswith(("lightning", "pytorch_lightning")) for base in bases):
        refuse("Lightning", _RESTART)
    stock = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
    if not isinstance(cls, type) or stock not in bases:
        refuse(f"{cls!r:.100}", "pass the class transformers.Trainer, or a subclass")
    for base in bases[: bases.index(stock)]:
        if base.__module__.startswith(__package__):
            continue
        for name in filter(vars(base).__contains__, _LOADING):
            refuse(f"{cls.__name__}, whose {name}() has its own sampler or batches", _RESTART)
        if "training_step" in vars(base) and hasattr(base, "elastic_workers"):
            hint = "subclass the stock trainer, and pass that class"
            refuse(f"{base.__name__}.training_step() on top of it", hint)


def require_supported_arguments(args: Any) -> None:
    """Raise UsageError for ``TrainingArguments`` whose result would depend on the nodes."""
    parallelism, optimizer = args.parallelism_config, str(args.optim).lower()
    options = {
        "DeepSpeed": args.deepspeed or os.environ.get("ACCELERATE_USE_DEEPSPEED") == "true",
        "tensor, context or sequence parallelism": parallelism
        and parallelism.non_data_parallel_size > 1,
        "auto_find_batch_size": args.auto_find_batch_size,
        "split_batches": args.accelerator_config.split_batches,
        "LOMO or layerwise optimizers": "lomo" in optimizer or "layerwise" in optimizer,
    }
    for name in filter(options.get, options):
        refuse(name)
