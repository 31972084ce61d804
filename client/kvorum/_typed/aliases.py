"""Short names for the results of a `TypedClient`, such as `TypedView[User]`.

At run time, each name is the generic class itself, so that `isinstance` and mocks accept it.
"""

from typing import TYPE_CHECKING

from kvorum._kv.ranges.snapshot import BlockingSnapshot, Snapshot
from kvorum._kv.watch import BlockingWatch, Watch
from kvorum._recipes.view import BlockingView, View
from kvorum._transactions.transactions import BlockingTransaction, Transaction
from kvorum._typed.values import TypedEvent, TypedItem

if TYPE_CHECKING:
    type TypedSnapshot[T] = Snapshot[TypedItem[T]]
    """The `Snapshot` that `TypedClient.snapshot` returns."""

    type TypedTransaction[T] = Transaction[TypedItem[T], T]
    """The `Transaction` of a `TypedClient`. `put` and `enqueue` encode their value immediately, and
    `increment` does not use the codec.
    """

    type TypedView[T] = View[TypedItem[T]]
    """The `View` that `TypedClient.view` returns.

    Decoded values are cached, so readers share the decoded object and must not modify it. If a
    value does not decode, only reading its `value` raises `DecodeError`; the view continues to be
    updated.
    """

    type TypedWatch[T] = Watch[TypedEvent[T]]
    """The `Watch` that `TypedClient.watch` returns."""

    type BlockingTypedSnapshot[T] = BlockingSnapshot[TypedItem[T]]
    type BlockingTypedTransaction[T] = BlockingTransaction[TypedItem[T], T]
    type BlockingTypedView[T] = BlockingView[TypedItem[T]]
    type BlockingTypedWatch[T] = BlockingWatch[TypedEvent[T]]
else:
    TypedSnapshot, BlockingTypedSnapshot = Snapshot, BlockingSnapshot
    TypedTransaction, BlockingTypedTransaction = Transaction, BlockingTransaction
    TypedView, BlockingTypedView = View, BlockingView
    TypedWatch, BlockingTypedWatch = Watch, BlockingWatch
