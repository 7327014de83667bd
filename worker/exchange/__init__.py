"""The *exchange*: direct communication between workers.

It carries the sums in one hop, the shards of FSDP and ZeRO, the general path of encrypted groups,
and the tokens and activations of split models. Workers meet through the coordinator, so the script
needs no process group, and no process has to outlive the others.

For split models, routes.py chooses between the exchange, NCCL and Gloo:

- The description of each collective travels over ZeroMQ, with CPU tensors of up to 4 MiB. A
  mismatch would abort Gloo and mix data in NCCL, and their waits name no rank.
- Neither Gloo nor NCCL can encrypt, and Gloo cannot authenticate.
- Sends always use ZeroMQ, through host memory. Gloo and NCCL transfer nothing until the receive is
  posted, and opposite sends of NCCL can deadlock.

Workers test their network themselves (network.py), because a script may set NCCL's variable, and
because only they all meet under every launcher.
"""

from gradsum.worker.exchange.exchange import Exchange, open_exchange
from gradsum.worker.exchange.group import Group

__all__ = ["Exchange", "Group", "open_exchange"]
