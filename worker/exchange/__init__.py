"""Direct communication between workers, for the tokens and activations of split models."""

from gradsum.worker.exchange.exchange import Exchange, open_exchange
from gradsum.worker.exchange.group import Group

__all__ = ["Exchange", "Group", "open_exchange"]
