"""The key-value interface on which recipes, transactions and undo build."""

from kvorum._kv.reading import ReadMethods
from kvorum._kv.txn import TxnMethods
from kvorum._kv.writing import WriteMethods


class KeyValue(ReadMethods, TxnMethods, WriteMethods):
    """The methods for keys that `AsyncClient` and `RecipeClient` share."""
