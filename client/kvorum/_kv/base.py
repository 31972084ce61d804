"""The base class of the mixins from which `AsyncClient` is assembled."""

from kvorum._io.caller import Caller


class ClientBase:
    """Holds the `Caller` through which the methods of all mixins send their requests."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
