"""The base class of the mixins from which `AsyncClient` is assembled."""

from kvorum._io.caller import Caller


class ClientBase:
    """Holds the `Caller` through which the methods of all mixins send their requests."""

    _is_fenced_by_blocks = False
    """Only `AsyncClient` sets this. The writes of internal clients, which may run in a task that a
    lock's block has started, are therefore fenced only by `holding`.
    """

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
