"""Relates a model with peft's adapters to the checkpoint of its base model.

peft is recognized by its attributes, and never imported.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from typing import Any, Final

from torch import Tensor
from torch.nn import Module

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import get_child_dict
from gradsum.worker.tensors.foreign import is_foreign, set_data

_WRAPPERS: Final = re.compile(r"\.(base_layer|original_module|modules_to_save\.[^.]+)(?=\.)")
_INDEPENDENT: Final = frozenset(
    "LORA ADALORA IA3 LOHA LOKR OFT BOFT VERA FOURIERFT HRA PREFIX_TUNING P_TUNING "
    "PROMPT_TUNING".split()
)
"""The methods whose usual initialization does not read the base weights."""
_HINT: Final = "load the base model first, and add the adapter afterwards"

_log = logging.getLogger("gradsum.worker")


class Adapters:
    """The adapters of a model, if it has any.

    Attributes:
        base: The model inside a ``PeftModel``, or else the model itself.
    """

    def __init__(self, model: Any) -> None:
        self._configs: dict[str, Any] = getattr(model, "peft_config", None) or {}
        is_wrapper = self._configs and hasattr(type(model), "get_base_model")
        self.base: Any = model.get_base_model() if is_wrapper else model
        self._prefix = next(f"{n}.".lstrip(".") for n, m in model.named_modules() if m is self.base)
        self._layers: list[Any] = [m for m in model.modules() if hasattr(m, "adapter_layer_names")]
        inside = {id(tensor) for tensor in _list_tensors(self.base)}
        self._weights = {id(t): t for t in _list_tensors(model) if id(t) not in inside}
        for layer in self._layers:
            for name in (*layer.adapter_layer_names, *layer.other_param_names):
                if name != "modules_to_save" and name in get_child_dict(layer):
                    self._weights |= {id(t): t for t in _list_tensors(get_child_dict(layer)[name])}
        self._weights |= {id(tensor): tensor for tensor in self._list_trained_copies()}
        self._fresh: set[int] = set()  # the weights that the checkpoint lacks
        self._meta: set[int] = set()  # those of them that had no data

    def __contains__(self, tensor: Tensor) -> bool:
        return id(tensor) in self._weights

    def strip_name(self, name: str) -> str:
        """Return the name that a tensor of the base model has without adapters."""
        if not self._configs:
            return name
        return _WRAPPERS.sub("", f".{name.removeprefix(self._prefix)}")[1:]

    def prepare(self, missing: dict[str, Tensor]) -> None:
        """Check that the adapter weights which the checkpoint lacks can be initialized."""
        for name, config in self._configs.items() if missing else ():
            if option := _find_dependence(config):
                raise UsageError(
                    f"adapter {name!r} has {option}, and may have been initialized from the base "
                    "weights before they were loaded",
                    hint=_HINT,
                )
        self._fresh = set(map(id, missing.values()))
        meta = {name: tensor for name, tensor in missing.items() if tensor.is_meta}
        lora = {id(t) for layer, name in self._list_lora() for t in _list_lora_weights(layer, name)}
        for name, tensor in meta.items():
            if id(tensor) not in lora:
                hint = f"add a LoRA adapter with the usual initialization, or {_HINT}"
                raise UsageError(f"{name!r} is on the meta device", tensor=name, hint=hint)
        for name, config in self._configs.items() if meta else ():
            if config.inference_mode:
                hint = "load the base model first, then call load_adapter()"
                raise UsageError(f"adapter {name!r} was loaded on the meta device", hint=hint)
        self._meta = set(map(id, meta.values()))

    def initialize(self) -> None:
        """Initialize the LoRA weights that were on the meta device, after the base weights."""
        for layer, name in self._list_lora():
            own = [t for t in _list_lora_weights(layer, name) if t.numel() and not is_foreign(t)]
            if any(id(tensor) in self._meta for tensor in own):
                layer.reset_lora_parameters(name, self._configs[name].init_lora_weights)
            is_fresh = any(id(tensor) in self._fresh for tensor in own)
            if name in layer.lora_magnitude_vector and is_fresh and not _is_trained(layer, name):
                _initialize_magnitude(layer, name)
        if self._meta:
            _log.info(
                "the adapters were on the meta device, and are newly initialized; to continue "
                "from saved ones, call peft.set_peft_model_state_dict() now"
            )

    def _list_trained_copies(self) -> Iterator[Tensor]:
        """Yield the weights of ``modules_to_save`` that are no longer copies of the base model."""
        for layer in self._layers:
            for name, module in get_child_dict(layer).get("modules_to_save", {}).items():
                originals = layer.original_module.state_dict()
                for key, own in module.state_dict(keep_vars=True).items():
                    if own.is_meta or is_foreign(own):
                        continue
                    if is_foreign(original := originals[key]):
                        is_trained = any(_is_trained(*e) for e in self._list_lora() if e[1] == name)
                    else:
                        is_trained = original.is_meta or not own.equal(original.to(own))
                    if is_trained:
                        yield own

    def _list_lora(self) -> Iterator[tuple[Any, str]]:
        """Yield each LoRA layer with each of its adapters that can be initialized again."""
        for name, config in self._configs.items():
            if config.peft_type == "LORA" and config.init_lora_weights in (True, "gaussian"):
                yield from ((m, name) for m in self._layers if name in getattr(m, "r", ()))
            elif config.peft_type == "LORA" and config.use_dora:
                raise UsageError(f"the DoRA adapter {name!r} is initialized unusually", hint=_HINT)


def _list_tensors(module: Module) -> list[Tensor]:
    return [*module.parameters(), *module.buffers()]


def _list_lora_weights(layer: Any, adapter: str) -> list[Tensor]:
    containers = (getattr(layer, name) for name in layer.adapter_layer_names)
    parts = [held[adapter] for held in containers if adapter in held]
    return [
        t for part in parts for t in ([part] if isinstance(part, Tensor) else part.parameters())
    ]


def _is_trained(layer: Any, adapter: str) -> bool:
    """Return whether the LoRA factor that starts at zero has other values."""
    is_linear = adapter in layer.lora_B
    factor = layer.lora_B[adapter].weight if is_linear else layer.lora_embedding_A[adapter]
    return not (factor.is_meta or is_foreign(factor)) and bool(factor.any())


def _find_dependence(config: Any) -> str | None:
    """Return the option by which an adapter's initial values depend on the base weights."""
    kind = getattr(config.peft_type, "value", config.peft_type)
    start = getattr(config, "init_lora_weights", True)
    prompt = getattr(config, "prompt_tuning_init", "RANDOM")
    if kind not in _INDEPENDENT:
        return f"the type {kind}"
    if start not in (True, False, "gaussian", "orthogonal"):
        return f"init_lora_weights={start!r}"
    if prompt != "RANDOM":
        return f"prompt_tuning_init={getattr(prompt, 'value', prompt)!r}"
    options = ("trainable_token_indices", "layer_replication")
    return next((name for name in options if getattr(config, name, None)), None)


def _initialize_magnitude(layer: Any, adapter: str) -> None:
    """Set DoRA's magnitudes to the norms of the loaded weight."""
    dora = layer.lora_magnitude_vector[adapter]
    if adapter in layer.lora_A:
        a, b = layer.lora_A[adapter].weight, layer.lora_B[adapter].weight
    else:
        a, b = layer.lora_embedding_A[adapter], layer.lora_embedding_B[adapter]
    magnitude, scaling = dora.weight, layer.scaling[adapter]
    dora.update_layer(base_layer=layer.get_base_layer(), lora_A=a, lora_B=b, scaling=scaling)
    set_data(magnitude, dora.weight.detach().to(magnitude))
    dora.weight = magnitude
