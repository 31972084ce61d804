"""The key-value interface on which recipes, transactions and undo build."""

from kvorum._kv.reading import ReadMethods, as_staleness_ms, scan_groups
from kvorum._kv.txn import TxnMethods
from kvorum._kv.writing import WriteMethods, exchange, is_unchanged

__all__ = ["KeyValue", "as_staleness_ms", "exchange", "is_unchanged", "scan_groups"]


class KeyValue(ReadMethods, TxnMethods, WriteMethods):
    """The methods for keys that `AsyncClient` and `RecipeClient` share."""
