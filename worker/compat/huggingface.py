"""The private names of transformers, peft and accelerate. None of them is imported up front."""

from __future__ import annotations

import functools
import inspect
import pkgutil
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any, Final

from gradsum.worker.compat.import_hooks import call_on_import  # noqa: TID251
from gradsum.worker.compat.missing import make_getter, report_missing_names
from gradsum.worker.compat.patches import BALANCE_LOSS

IS_INITIALIZED: Final = "_is_hf_initialized"  # of modules and tensors
CHECKPOINT_FUNCTION: Final = "_gradient_checkpointing_func"  # of a module
HAS_ADAPTERS: Final = "_hf_peft_config_loaded"  # of a model, after add_adapter()
SOURCE_PATH: Final = "_name_or_path"  # of a configuration
OUTPUT_COLLECTOR: Final = "_active_collector"  # a global of the hooks that record outputs
IS_TRANSPOSED: Final = "_did_swap_in_out_features"  # of peft's ParamWrapper
KEPT_STEP: Final = "_optimizer_original_step_method"  # of accelerate's optimizer

get_gate_function = make_getter("_apply_gate", library="transformers")  # of experts
get_model_writer = make_getter("_save", library="transformers")  # of a Trainer
get_run_directory = make_getter("_get_output_dir", library="transformers")
get_checkpoint_writer = make_getter("_save_checkpoint", library="transformers")

_KERNELS: Final = "transformers.integrations.moe"
_LOSS_ARGUMENTS: Final = ["gate_logits", "num_experts", "top_k", "attention_mask"]
_gradsum_balance_loss: Any = None  # each patched modeling file gets its own


_Mixin: Any = object


class CheckpointHooks(_Mixin):  # type: ignore[misc]
    """A mixin that gives a Trainer hooks around its checkpoints, for which callbacks come late."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        for name in ("_save_checkpoint", "_load_best_model"):
            make_getter(name, library="transformers")(super())
        super().__init__(*args, **kwargs)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._gradsum_around_save_checkpoint(
            functools.partial(super()._save_checkpoint, *args, **kwargs)
        )

    def _load_best_model(self) -> None:
        self._gradsum_around_load_best_model(super()._load_best_model)


class StockCheckpointHook(_Mixin):  # type: ignore[misc]
    """A mixin with hooks around the stock Trainer's part of a save, without that of subclasses."""

    def _save(self, output_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        save = super()._save
        self._gradsum_around_stock_weights(output_dir, lambda place: save(place, *args, **kwargs))

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._gradsum_around_stock_checkpoint(
            functools.partial(super()._save_checkpoint, *args, **kwargs)
        )


def has_own_ending(trainer: Any) -> bool:
    """Return whether a subclass or a patch may delete checkpoints in place of the stock Trainer."""
    names = "_finalize_training", "_inner_training_loop"
    methods = [getattr(trainer, name) for name in names if hasattr(trainer, name)]
    return any(getattr(it, "__module__", "") != "transformers.trainer" for it in methods)


def evaluate_and_save(trainer: Any, ignored_keys: list[str] | None) -> None:
    """Do what ``trainer.control`` asks for after a step. It must not ask for a log."""
    finish_step = make_getter("_maybe_log_save_evaluate", library="transformers")(trainer)
    finish_step(None, None, trainer.model_wrapped, None, trainer.state.epoch, ignored_keys, None)


def bind_save_model(output_dir: Any = None, _internal_call: bool = False) -> tuple[Any, bool]:
    """Return the arguments of ``Trainer.save_model``: the directory, and whether Trainer calls."""
    return output_dir, _internal_call


def download_file(repository: str, name: str) -> str | None:
    """Return the path of a file of the Hub in the local cache, or None if it does not exist."""
    from transformers.utils.hub import cached_file

    path: str | None = cached_file(repository, name, _raise_exceptions_for_missing_entries=False)
    return path


@report_missing_names("transformers", "load_pretrained")
def import_weight_conversion() -> tuple[Any, Any]:
    """Return the module that converts stored weights, and the function that lists its rules."""
    from transformers import core_model_loading as loading
    from transformers.conversion_mapping import get_model_conversion_mapping

    for name in ("WeightRenaming", "WeightConverter", "dot_natural_key", "rename_source_key"):
        getattr(loading, name)
    return loading, get_model_conversion_mapping


def get_dtype_plan(model: Any, dtype: Any) -> dict[str, Any]:
    """Return the dtypes of the tensors that are not loaded in ``dtype``, by name pattern."""
    return model._get_dtype_plan(dtype) if hasattr(model, "_get_dtype_plan") else {}


def is_default_kernel(experts: Any, forward: Any) -> bool:
    """Return whether ``forward`` trains ``experts`` with transformers' ``grouped_mm`` kernel.

    ``"auto"`` takes another one only without gradients, for the same result.
    """
    kernels = getattr(forward, "__globals__", {})
    if kernels.get("__name__") != _KERNELS or "_grouped_linear" not in kernels:
        return False
    chosen = getattr(experts.config, "_experts_implementation", None)
    kernel = kernels.get("ALL_EXPERTS_FUNCTIONS", {}).get(chosen)
    defaults = kernels.get("grouped_mm_experts_forward"), kernels.get("auto_experts_forward")
    return kernel is not None and kernel in defaults


def grouped_linear(rows: Any, weight: Any, bias: Any, ends: Any) -> Any:
    """Multiply groups of rows by their experts' weights, as that kernel does."""
    linear = sys.modules[_KERNELS]._grouped_linear
    return linear(rows, weight, offs=ends, bias=bias, is_transposed=True)


@functools.cache
def redirect_balance_losses(around: Callable[..., Any], is_usual: Callable[[Any], bool]) -> None:
    """Patch the loss of each modeling file of transformers, now or when it is imported."""
    redirect = functools.partial(redirect_balance_loss, around, is_usual)
    if package := sys.modules.get("transformers.models"):
        for family in pkgutil.iter_modules(package.__path__):
            name = BALANCE_LOSS.targets.partition(":")[0].replace("*", family.name)
            call_on_import(name, around, redirect)


def redirect_balance_loss(
    around: Callable[..., Any], is_usual: Callable[[Any], bool], source: Any
) -> None:
    """Make a modeling file's loss call ``around``, if it has one and that is the usual one.

    The function object itself is changed, because libraries import it by name, at any time, and
    also for models of other families.
    """
    if (function := vars(source).get(BALANCE_LOSS.name)) is None:
        return
    function = inspect.unwrap(function)
    if type(function) is not FunctionType or function.__closure__:
        return
    if list(inspect.signature(function).parameters) != _LOSS_ARGUMENTS:
        return
    code = function.__code__  # read once, since another thread may patch it meanwhile
    if code is _call_around.__code__ or not is_usual(function):
        return
    original = FunctionType(code, function.__globals__)
    function.__globals__["_gradsum_balance_loss"] = functools.partial(around, original)
    function.__code__ = _call_around.__code__


def _call_around(gate_logits: Any, num_experts: int, top_k: int, attention_mask: Any) -> Any:
    """Provide the code of a patched function, which runs with the globals of its modeling file."""
    return _gradsum_balance_loss(gate_logits, num_experts, top_k, attention_mask)
