"""The client as recipes see it."""

import asyncio
from dataclasses import dataclass
from weakref import WeakValueDictionary

from kvorum._io.caller import Caller
from kvorum._kv.key_value import KeyValue
from kvorum._kv.lease_keeper import LeaseKeeper
from kvorum._operations import RecipeKey
from kvorum._recipes.contender import Contender
from kvorum._recipes.recipe import recipe_prefix
from kvorum._types import Bytes, Item


@dataclass(slots=True, eq=False)
class Hold:
    """A lock that somebody has taken, once or more: ``owner`` is that task or thread,
    ``local_lock`` the turn among the tasks that share the object it was taken with.
    """

    contender: Contender
    owner: object
    local_lock: asyncio.Lock
    depth: int = 0


class Turn:
    """Whose turn it is among the tasks of one client that update a key, and what was seen last.

    ``item`` was in the key at some moment after ``since``: for those who have waited longer than
    that, it is as good as reading again.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.owner: object = None
        self.item: Item | None = None
        self.since = float("-inf")


class RecipeClient(KeyValue):
    """What AsyncClient gives its recipes: the methods on keys, ``caller`` for every other message,
    ``leases`` that are kept alive, and what the recipes of one client know of each other.
    """

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self.caller = caller
        self.leases = LeaseKeeper(caller)
        self.turns: WeakValueDictionary[bytes, Turn] = WeakValueDictionary()
        """Only of keys that are being updated."""
        self.holds: dict[tuple[bytes, object], Hold] = {}
        """The locks that are taken, by the prefix of their line and by who has taken them."""
        self.waiting: set[tuple[bytes, object]] = set()
        """Who waits for which: a signal handler must not wait behind the thread it interrupts."""

    def prefix_of(self, kind: str, name: Bytes) -> RecipeKey:
        """What the keys of a recipe begin with; its name lies in the namespace of the client."""
        return recipe_prefix(kind, name, self.caller.name_prefix)
