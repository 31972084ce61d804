"""Derive blocking wrappers from async classes, such as `Client` from `AsyncClient`.

Each class has a single, async implementation. Its twin declares the same method and property
names. Most methods of a twin submit the original to the client's event loop
(see `_io.loop_thread`) and wait for the result. Signatures are derived from the original, and
`tests/unit/client/test_blocking.py` detects names that a twin lacks.

Some methods accept either an async object or its twin as an argument, for example a `Lock` or a
`BlockingLock`. They call `asynchronous` to get the async object. A callback that is passed to a
twin runs in the calling thread, not in the event loop.

`wrappers` derives the methods of twins, `forks` selects the twin that runs a call in a forked
child, `exits` implements `with` blocks, and `iterators` implements `for` loops. The comments about
signals rely on "Signal safety" in docs/develop/design.md.
"""

from kvorum._blocking.exits import BlockingContext, Reopening
from kvorum._blocking.iterators import BlockingIterator, UntilClosed, iterating
from kvorum._blocking.wrappers import (
    Blocking,
    BlockingEvent,
    Entry,
    acquiring,
    asynchronous,
    attribute,
    blocking,
    direct,
    entering,
    factory,
    plain,
    releasing,
)

__all__ = [
    "Blocking",
    "BlockingContext",
    "BlockingEvent",
    "BlockingIterator",
    "Entry",
    "Reopening",
    "UntilClosed",
    "acquiring",
    "asynchronous",
    "attribute",
    "blocking",
    "direct",
    "entering",
    "factory",
    "iterating",
    "plain",
    "releasing",
]
