"""Keeps a table's update rule and its state in line with the optimizer of its anchor."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Mapping
from typing import Any, Final

from torch import Tensor, optim
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.proto.tables import TableSpec
from gradsum.strict import warn_of_result
from gradsum.worker.embeddings.conversion import convert_table, reset_state
from gradsum.worker.embeddings.optimizers import find_group
from gradsum.worker.embeddings.table import Table
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers

_RULES: Final[dict[type[Optimizer], str]] = {
    optim.SGD: "sgd",
    optim.Adagrad: "adagrad",
    optim.SparseAdam: "sparse_adam",
}
_DEFAULTS: Final[dict[str, dict[str, Any]]] = {
    "sgd": {},
    "adagrad": {"eps": 1e-10, "initial_accumulator_value": 0.0},
    "sparse_adam": {"eps": 1e-8, "betas": (0.9, 0.999)},
}
_UNSUPPORTED: Final = ("momentum", "weight_decay", "lr_decay", "amsgrad")
_OPTIONS: Final = ("eps", "betas", "initial_accumulator_value", *_UNSUPPORTED)
_OWN_HINT: Final = "pass both optimizer= and lr= to give the table a rule of its own"
_log = logging.getLogger("gradsum.worker")


def apply_rule(spec: TableSpec, rule: str, options: Mapping[str, Any]) -> TableSpec:
    """Return ``spec`` with a rule, and with those of ``options`` that the rule has."""
    values = {key: options.get(key, default) for key, default in _DEFAULTS[rule].items()}
    first, second = values.get("betas", (0.9, 0.999))
    return spec._replace(
        optimizer=rule,
        eps=float(values.get("eps", 0)),
        betas=(float(first), float(second)),
        initial_accumulator_value=float(values.get("initial_accumulator_value", 0)),
    )


class Rule:
    """Makes the rows train as a parameter of the script's optimizer would, or refuses a step.

    A table has a rule of its own if it has ``optimizer=``, and either ``lr=`` or an optimizer of
    another kind. No optimizer changes that rule, or resets its state.

    Args:
        chosen: The arguments of the rule that the script has passed to the table.
    """

    def __init__(self, table: Table, chosen: Mapping[str, Any]) -> None:
        self._table = table
        self._chosen = chosen
        self._checked: object = None  # the optimizer and options of the last step
        self._owner: weakref.ref[Optimizer] | None = None  # whose state the table has
        self._replaced: weakref.WeakSet[Optimizer] = weakref.WeakSet()  # their state is gone
        self._heirs: weakref.WeakSet[Optimizer] = weakref.WeakSet()  # have loaded the owner's
        self._reported: set[str] = set()

    def follow(
        self, optimizer: Optimizer, anchor: Tensor, lr: float | None, has_gradient: bool
    ) -> None:
        """Prepare the table, whose own rate is ``lr``, for a step. All ranks must call this.

        Raises:
            UsageError: If the table cannot train as the optimizer would.
        """
        group = find_group(optimizer, anchor)
        checked = weakref.ref(optimizer), lr is None, *map(group.get, _OPTIONS)
        if checked == self._checked:
            return
        layers = [optimizer, *find_inner_optimizers(optimizer)]
        holding = [inner for inner in layers[1:] if find_group(inner, anchor)]  # ZeRO: on one rank
        core = (holding or layers)[-1]
        options = getattr(core, "defaults", {}) | group
        rule = self._chosen.get("optimizer") or _find_rule(core)
        if "optimizer" in self._chosen and (lr is not None or not _resembles(core, rule)):
            self._report_own_rule(core, options)
        elif rule is None or _list_unsupported(options):
            if has_gradient:
                raise self._describe_refusal(core, rule, options)
            return
        else:
            spec = apply_rule(self._table.spec, rule, {**options, **self._chosen})
            if not self._hand_over(layers, core, spec, has_gradient):
                return
            self._warn_of_own_steps(layers)
        self._checked = checked

    def _hand_over(
        self, layers: list[Optimizer], core: Optimizer, spec: TableSpec, has_gradient: bool
    ) -> bool:
        """Give the table the rule and state of ``core``. Return False if no rank has a gradient."""
        table = self._table
        old = table.spec
        owner = None if self._owner is None else self._owner()
        if owner is core:
            if spec != old:
                raise UsageError(
                    f"the options of {type(core).__name__} have changed, but table {old.name!r} "
                    f"keeps eps={old.eps} and betas={old.betas}",
                    tensor=old.name,
                    hint=f"pass eps= and betas= to the table, or {_OWN_HINT}",
                )
            return True
        if _has_state(old) or _has_state(spec):
            mine = has_gradient, any(layer in self._heirs for layer in layers)
            views = table.session.gather(f"table {old.name}", mine).values()
            if not any(present for present, _ in views):
                return False
            is_heir = any(heir for _, heir in views)
            if core in self._replaced and not is_heir:
                raise UsageError(
                    f"two optimizers take turns in stepping table {old.name!r}, which has only "
                    f"one {type(core).__name__} state",
                    tensor=old.name,
                    hint=f"put its parameters() in only one of them, or {_OWN_HINT}",
                )
            if owner is not None and _has_state(old):
                self._replaced.add(owner)
            continues = is_heir or self._owner is None
            self._convert(spec, keeps_state=continues and spec.optimizer == old.optimizer)
        self._heirs.clear()
        self._owner = weakref.ref(core)
        return True

    def _convert(self, spec: TableSpec, *, keeps_state: bool) -> None:
        table = self._table
        is_trained = table.updates > 0
        if spec != table.spec:
            arrays = spec.fields if keeps_state and is_trained else ("weight",)
            convert_table(table, spec, () if table.is_initial else arrays)
        if is_trained and _has_state(spec) and not keeps_state:
            reset_state(table)

    # -- checkpoints --------------------------------------------------------------------------

    @property
    def is_chosen(self) -> bool:
        """Whether the script has named the table's rule."""
        return "optimizer" in self._chosen

    def prepare_load(self, rule: str) -> None:
        """Give the table the rule of a file, which is about to overwrite all of it."""
        if rule != self._table.spec.optimizer:
            convert_table(self._table, apply_rule(self._table.spec, rule, self._chosen), ())

    def mark_loaded(self) -> None:
        """Record that the table's state was loaded, so that the next optimizer continues it."""
        self._checked = None
        self._owner = None
        self._replaced.clear()

    def belongs_to(self, optimizer: Optimizer) -> bool:
        """Return whether the table has state that counts as a part of this optimizer's."""
        owner = None if self._owner is None else self._owner()
        is_owner = owner is optimizer or owner in find_inner_optimizers(optimizer)
        return _has_state(self._table.spec) and (is_owner or optimizer in self._heirs)

    def add_heir(self, optimizer: Optimizer) -> None:
        """Record that an optimizer has loaded the state dict of one that has stepped the table."""
        self._heirs.add(optimizer)

    # -- messages -----------------------------------------------------------------------------

    def _describe_refusal(
        self, core: Optimizer, rule: str | None, options: Mapping[str, Any]
    ) -> UsageError:
        name = self._table.spec.name
        kind = type(core).__name__
        if rule is None:
            return UsageError(
                f"table {name!r} cannot train with the rule of {kind}",
                tensor=name,
                hint="put its parameters() in SGD, Adagrad or SparseAdam, or pass one of "
                "optimizer='sgd', 'adagrad' and 'sparse_adam' to the table",
            )
        return UsageError(
            f"table {name!r} cannot train with {kind}'s {', '.join(_list_unsupported(options))}",
            tensor=name,
            hint=f"put its parameters() in a group without that, or {_OWN_HINT}",
        )

    def _report_own_rule(self, core: Optimizer, options: Mapping[str, Any]) -> None:
        spec = self._table.spec
        names = [key for key in _UNSUPPORTED if options.get(key)]
        if _resembles(core, spec.optimizer):
            theirs = apply_rule(spec, spec.optimizer, options)
            keys = _DEFAULTS[spec.optimizer]
            names += [key for key in keys if getattr(theirs, key) != getattr(spec, key)]
        text = f"{type(core).__name__}'s {', '.join(names)}"
        if names and text not in self._reported and self._table.session.rank == 0:
            self._reported.add(text)
            _log.info("table %r has its own rule %r, without %s", spec.name, spec.optimizer, text)

    def _warn_of_own_steps(self, layers: list[Optimizer]) -> None:
        """Warn of a subclass or wrapper with its own ``step()``, which may do anything."""
        if self.is_chosen:
            return
        for kind in (base for layer in layers for base in type(layer).__mro__):
            module = getattr(vars(kind).get("step"), "__module__", None) or "torch"
            if module.partition(".")[0] in ("torch", "gradsum") or kind.__name__ in self._reported:
                continue
            self._reported.add(kind.__name__)
            warn_of_result(
                _log,
                "table %r trains with the plain rule %r, without what %s.step() adds to it: pass "
                "optimizer= to the table if that is intended",
                self._table.spec.name,
                self._table.spec.optimizer,
                kind.__name__,
            )


def _find_rule(optimizer: Optimizer) -> str | None:
    return next((rule for kind, rule in _RULES.items() if isinstance(optimizer, kind)), None)


def _resembles(optimizer: Optimizer, rule: str | None) -> bool:
    """Return whether an optimizer has this rule. Unlike SparseAdam, Adam also moves unused rows."""
    if isinstance(optimizer, optim.Adam | optim.AdamW):
        return rule == "sparse_adam"
    return _find_rule(optimizer) == rule


def _list_unsupported(options: Mapping[str, Any]) -> list[str]:
    return [f"{key}={options[key]}" for key in _UNSUPPORTED if options.get(key)]


def _has_state(spec: TableSpec) -> bool:
    return len(spec.fields) > 1
