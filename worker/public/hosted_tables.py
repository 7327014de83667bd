"""``gradsum.HostedEmbedding`` and ``gradsum.HostedEmbeddingBag``."""

from __future__ import annotations

from typing import Any

from gradsum.worker.embeddings.module import Embedding, EmbeddingBag
from gradsum.worker.session.global_session import default


class HostedEmbedding(Embedding):
    """An ``nn.Embedding`` whose rows and optimizer state live on table servers.

    A call fetches only the distinct rows of its input. The table is updated with the mean gradient
    of all ranks whenever the optimizer that contains its only parameter, ``anchor``, steps. All
    ranks must create the same tables in the same order. Example::

        model.items = gradsum.HostedEmbedding("items", 10**8, 64, optimizer="adagrad", lr=0.1)
        optimizer = gradsum.DistributedOptimizer(torch.optim.Adam(model.parameters()), model=model)

    Args:
        name: Identifies the table within its model. A later model may use it again.
        num_embeddings: The number of rows.
        embedding_dim: The size of each row.
        optimizer: "sgd", "adagrad" or "sparse_adam", as in ``torch.optim``. By default the table
            takes the rule of the anchor's optimizer, and a step raises UsageError if it cannot.
        lr: The learning rate, which may be assigned later. By default it is that of the anchor's
            parameter group, so it follows the optimizer's scheduler.
        padding_idx: A row that starts as zeros and is not updated.
        replicas: The number of servers that hold each row. With 2, training survives a lost server.
        partitions: The number of servers to use. "auto" starts with all, measures after the third
            step, and moves to fewer if that is faster.
        std: The standard deviation of the initial values.
        seed: Determines the initial values, together with ``name``.
        betas: The decay rates of "sparse_adam".
        initial_accumulator_value: The initial state of "adagrad".
        eps: As in ``torch.optim``. These three options follow the anchor's optimizer by default,
            unless the table has a rule of its own.
        device: The device of the output.
        dtype: The dtype of the output. Rows are stored as float32, unless this is float64.

    Raises:
        UsageError: If there are too few table servers, or the table does not fit their memory.
        MismatchError: If ranks pass different arguments.
    """

    def __init__(self, name: str, num_embeddings: int, embedding_dim: int, **options: Any) -> None:
        super().__init__(default.get(), name, num_embeddings, embedding_dim, **options)


class HostedEmbeddingBag(EmbeddingBag):
    """An ``nn.EmbeddingBag`` whose rows and optimizer state live on table servers.

    It takes the arguments of ``HostedEmbedding``, and these:

    Args:
        mode: "sum", "mean" or "max".
        include_last_offset: Whether ``offsets`` ends with the size of the input.
    """

    def __init__(self, name: str, num_embeddings: int, embedding_dim: int, **options: Any) -> None:
        super().__init__(default.get(), name, num_embeddings, embedding_dim, **options)
