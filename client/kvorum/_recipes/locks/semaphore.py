"""A fair semaphore: a wait queue in which the first `permits` contenders are holders.

The number of permits is not stored; each client uses its own value. The number of holders never
exceeds the largest value in use, so the value can be changed while clients are running.
"""

from functools import partial

from kvorum._blocking import Blocking, factory
from kvorum._errors import InvalidRequest
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.locks.admission import ADMITTED_SHARED_MAX
from kvorum._recipes.locks.lock import BlockingLock, Lock
from kvorum._recipes.locks.wait_queue import WaitQueue
from kvorum._types import Bytes

PERMITS_MAX = 500


class Semaphore:
    """A distributed semaphore with a fixed number of permits for all clients together.

    Created by `AsyncClient.semaphore`; do not construct it directly. Tasks can share it, because
    `permit` returns a new `Lock` each time.

    Example::

        api = kv.semaphore("api", permits=2, ttl=10)
        async with api.permit() as one, api.permit() as another:
            assert one.held and another.held
            assert not await api.permit().try_acquire()
    """

    def __init__(
        self, client: RecipeClient, name: Bytes, permits: int, options: partial[Lock]
    ) -> None:
        if not 1 <= permits <= PERMITS_MAX:
            raise InvalidRequest(f"permits is {permits}; it must be from 1 to {PERMITS_MAX}")
        prefix = client.prefix_of("semaphore", name)
        self._queue = WaitQueue(
            client, prefix, [prefix], capacity=permits, admitted_max=ADMITTED_SHARED_MAX
        )
        self._name = name
        self._permits = permits
        self._options = options

    def __repr__(self) -> str:
        return f"<Semaphore {self._name!r} permits={self._permits}>"

    def permit(self) -> Lock:
        """Create a lock that holds one of this semaphore's permits while it is acquired.

        Returns:
            A `Lock` to acquire with `async with`.

        Example::

            downloads = kv.semaphore("downloads", permits=1)
            async with downloads.permit():
                assert not await downloads.permit().try_acquire()
        """
        return self._options(self._queue, f"a permit of {self._name!r}", is_exclusive=False)


class BlockingSemaphore(Blocking[Semaphore]):
    """Blocking version of `Semaphore`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    permit = factory(Semaphore.permit, BlockingLock)
