"""The clients without explicit endpoints, which `kvorum.testing` redirects to test clusters."""

from collections.abc import Callable
from weakref import WeakKeyDictionary

from kvorum._io.caller import Caller
from kvorum_proto.net.endpoints import Endpoint

callers: WeakKeyDictionary[Caller, Callable[[], Caller]] = WeakKeyDictionary()
"""The `Caller` of each such client, and a function that creates one for the current redirect."""

redirects: list[tuple[Endpoint, ...]] = []
"""The endpoints of the test clusters. The last entry applies. Empty outside tests."""
