"""The Hugging Face Trainer on nodes that come and go."""

from __future__ import annotations

from typing import cast

from gradsum.integers import require_int
from gradsum.worker.huggingface.refusals import require_supported_class

__all__ = ["elastic"]


def elastic[Trainer](cls: type[Trainer], *, workers: int | None = None) -> type[Trainer]:
    """Return a subclass of a Trainer that keeps training while nodes fail, leave and join.

    Call ``gradsum.torch.init_node_group()`` before creating the ``TrainingArguments``.

    Args:
        cls: ``transformers.Trainer`` or a subclass, such as TRL's ``SFTTrainer``.
        workers: The job's full size. The global batch is that of a stock Trainer with this many
            processes. Default: that of the resumed checkpoint, or else ``--max-workers``.

    Raises:
        UsageError: If the class loads its own batches, or transformers is too old.
    """
    require_supported_class(cls)
    from gradsum.worker.huggingface.accumulation import FullSizeLoss
    from gradsum.worker.huggingface.replacing import LateRotation
    from gradsum.worker.huggingface.trainer import ElasticTrainer

    size = None if workers is None else require_int(workers, "workers", 1)
    own = () if cls in FullSizeLoss.__bases__ else (cls,)
    bases = own if issubclass(cls, ElasticTrainer) else (ElasticTrainer, *own, LateRotation)
    return cast(type[Trainer], type(cls.__name__, bases, {"elastic_workers": size}))
