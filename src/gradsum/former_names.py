"""Import aliases for modules that have moved, so that old scripts and checkpoints still load.

``torch.save`` of a whole model, optimizer or sampler stores the module paths of its classes.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, MappingProxyType, ModuleType
from typing import Any, Final

MOVED: Final = MappingProxyType(
    {
        "gradsum.deploy.bench_worker": "gradsum.deploy.bench.worker",
        "gradsum.scheduler.policy": "gradsum.scheduler.plan.policy",
        "gradsum.worker.compression": "gradsum.worker.tensors.compression",
        "gradsum.worker.optimizer": "gradsum.worker.training.optimizer.distributed",
        "gradsum.worker.parallel": "gradsum.worker.training.ddp.byteps_ddp",
        "gradsum.worker.readers": "gradsum.worker.training.optimizer.parameter_usage",
        "gradsum.worker.sampler": "gradsum.worker.training.elastic.sampler",
        "gradsum.worker.state": "gradsum.worker.training.elastic.state",
        "gradsum.settings_table": "gradsum.settings.table",
        "gradsum.worker.training.byteps_ddp": "gradsum.worker.training.ddp.byteps_ddp",
        "gradsum.worker.training.ddp_hook": "gradsum.worker.training.ddp.ddp_hook",
        "gradsum.worker.training.elastic_sampler": "gradsum.worker.training.elastic.sampler",
        "gradsum.worker.training.elastic_state": "gradsum.worker.training.elastic.state",
        "gradsum.worker.training.parameter_usage": (
            "gradsum.worker.training.optimizer.parameter_usage"
        ),
    }
)


class _AliasFinder(MetaPathFinder, Loader):
    """An import hook that resolves an old module path to a proxy for the moved module."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        def forward(name: str) -> Any:
            return getattr(import_module(MOVED[module.__name__]), name)

        module.__dict__["__getattr__"] = forward

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code of the moved module, so that ``python -m`` accepts the old path."""
        spec = find_spec(MOVED[fullname])
        loader = None if spec is None else spec.loader
        return loader.get_code(MOVED[fullname]) if isinstance(loader, InspectLoader) else None


def install() -> None:
    """Append the import hook for old module paths to ``sys.meta_path``, once."""
    if not any(isinstance(finder, _AliasFinder) for finder in sys.meta_path):
        sys.meta_path.append(_AliasFinder())
