"""The methods of AsyncClient that make recipes. Its class takes them from here, where everything
that they need is imported, when somebody first uses one.
"""

from functools import cached_property, partial

from kvorum._kv.key_value import KeyValue
from kvorum._kv.lease import Lease
from kvorum._recipes.barrier import Barrier, DoubleBarrier
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.counter import Counter, CounterMode
from kvorum._recipes.election import Election, Leadership
from kvorum._recipes.lock import Lock
from kvorum._recipes.optimistic import ATTEMPTS_MAX, Change, Optimistic
from kvorum._recipes.party import Party
from kvorum._recipes.queue import Queue
from kvorum._recipes.read_write_lock import ReadWriteLock
from kvorum._recipes.semaphore import Semaphore
from kvorum._recipes.view import View
from kvorum._recipes.wait_queue import WaitQueue
from kvorum._types import Bytes, Item


class RecipeMethods(KeyValue):
    """Recipe methods of `AsyncClient`."""

    @cached_property
    def _recipes(self) -> RecipeClient:
        return RecipeClient(self._caller)

    async def update(
        self,
        key: Bytes,
        function: Change,
        *,
        attempts_max: int = ATTEMPTS_MAX,
        timeout: float | None = None,
    ) -> Item | None:
        """Changes a value to what ``function`` makes of it, and answers the item as it is then.

        The function gets the value as bytes, None when the key is absent. It answers the next
        value, or None to leave the key as it is. When others write the key meanwhile it is called
        again, so it should do nothing else; it may be a coroutine function. The key keeps its
        lease.

        Raises Conflict when others were faster ``attempts_max`` times, DeadlineExceeded when they
        were until ``timeout``; nothing is changed then. After UnknownOutcome it was changed or not:
        read before you repeat. What the function raises ends the update.

        Example::

            item = await kv.update("greeting", lambda old: (old or b"hello") + b"!")
            assert item.value == b"hello!"
        """
        return await Optimistic(self._recipes, key, attempts_max).update(function, timeout=timeout)

    def optimistic(self, key: Bytes, *, attempts_max: int = ATTEMPTS_MAX) -> Optimistic:
        """A key to be updated often, with figures that tell how it goes; see :meth:`update`."""
        return Optimistic(self._recipes, key, attempts_max)

    def counter(
        self,
        name: Bytes,
        *,
        mode: CounterMode = "atomic",
        minimum: int | None = None,
        maximum: int | None = None,
    ) -> Counter:
        """The counter under this key; ``mode`` says how additions are kept from getting lost.

        ``"atomic"`` is right unless docs/guide/coordination.md says otherwise. Within its bounds
        (both included) a counter stays whatever is added; a striped one can have none.
        """
        return Counter(self._recipes, name, mode, minimum, maximum)

    def view(
        self,
        start: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        timeout: float | None = None,
    ) -> View:
        """The items of [start, end), or all with a prefix, or all, in memory and kept up to date.

        For what is read often and changes seldom, such as configuration: it has to fit into memory.
        ``timeout`` is for each page of items, and for waiting.

        Example::

            await kv.put("config/color", "red")
            async with kv.view(prefix="config/") as config:
                assert config["config/color"].value == b"red"
                assert list(config) == [b"config/color"]
        """
        return View(self._recipes, start, end, prefix, timeout)

    def lease(self, ttl: float = 10.0, *, cancel_on_loss: bool = False) -> Lease:
        """A lease to enter with ``async with``: keys put with it go when the body ends or the
        process dies, at the latest ``ttl`` seconds later.

        It is renewed by itself. ``cancel_on_loss`` interrupts the body when that cannot be done for
        ``ttl`` seconds; the ``async with`` ends with LeaseLost in any case.
        """
        return Lease(self._recipes.leases, ttl=ttl, cancel_on_loss=cancel_on_loss)

    def lock(
        self,
        name: Bytes,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        reentrant: bool = False,
        cancel_on_loss: bool = False,
        owner: Bytes = "",
    ) -> Lock:
        """The lock of this name, to be taken with ``async with``; who asks first gets it first.

        If its holder dies, the lock is free ``ttl`` seconds later; until then it is kept by itself.
        ``timeout``: how long to wait for it, None = for ever. ``cancel_on_loss`` interrupts the
        body when the lock is lost. ``owner`` is what others see when they ask for the ``holder()``.
        """
        prefix = self._recipes.prefix_of("lock", name)
        return Lock(
            self._recipes,
            WaitQueue(self._recipes, prefix, [prefix]),
            f"the lock {name!r}",
            ttl=ttl,
            timeout=timeout,
            reentrant=reentrant,
            cancel_on_loss=cancel_on_loss,
            owner=owner,
        )

    def read_write_lock(
        self,
        name: Bytes,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        cancel_on_loss: bool = False,
        owner: Bytes = "",
    ) -> ReadWriteLock:
        """The lock of this name that many may hold to ``read()`` or one to ``write()``.

        Who asks first gets it first, so readers who come while a writer waits are behind it.
        Options and errors are those of :meth:`lock`. It has nothing to do with a lock of the same
        name.
        """
        options = partial(
            Lock,
            self._recipes,
            ttl=ttl,
            timeout=timeout,
            cancel_on_loss=cancel_on_loss,
            owner=owner,
        )
        return ReadWriteLock(self._recipes, name, options)

    def semaphore(
        self,
        name: Bytes,
        *,
        permits: int,
        ttl: float = 10.0,
        timeout: float | None = None,
        cancel_on_loss: bool = False,
        owner: Bytes = "",
    ) -> Semaphore:
        """At most ``permits`` (1 to 500) bodies at a time, on whatever machines; who asks first
        gets the next ``permit()``.

        The other options and the errors are those of :meth:`lock`. Clients that disagree about
        ``permits`` are together never more than the largest of their numbers.
        """
        options = partial(
            Lock,
            self._recipes,
            ttl=ttl,
            timeout=timeout,
            cancel_on_loss=cancel_on_loss,
            owner=owner,
        )
        return Semaphore(self._recipes, name, permits, options)

    def election(
        self,
        name: Bytes,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        cancel_on_loss: bool = False,
    ) -> Election:
        """The election of this name: ``campaign()`` to lead, ``leader()`` and ``observe()`` to
        follow.

        If the leader dies, the next candidate leads ``ttl`` seconds later. Options and errors are
        those of :meth:`lock`.
        """
        options = partial(
            Leadership, self._recipes, ttl=ttl, timeout=timeout, cancel_on_loss=cancel_on_loss
        )
        return Election(self._recipes, name, options)

    def queue(self, name: Bytes, *, ttl: float = 10.0, cancel_on_loss: bool = False) -> Queue:
        """The queue of this name: ``put()`` jobs, ``take()`` the next one, ask for its ``size()``.

        The job of a consumer that dies is free again ``ttl`` seconds later. ``cancel_on_loss``
        interrupts the body when a job is lost.
        """
        return Queue(self._recipes, name, ttl, cancel_on_loss)

    def party(self, name: Bytes, *, ttl: float = 10.0) -> Party:
        """The party of this name: ``join()`` it, ask for its ``members()``, ``observe()`` them.

        A member whose process dies is gone ``ttl`` seconds later; until then it is kept by itself.
        """
        return Party(self._recipes, name, ttl)

    def barrier(self, name: Bytes) -> Barrier:
        """The barrier of this name: ``close()`` it, ``open()`` it, ``wait()`` for it."""
        return Barrier(self._recipes, name)

    def double_barrier(
        self,
        name: Bytes,
        *,
        parties: int,
        ttl: float = 10.0,
        timeout: float | None = None,
        cancel_on_loss: bool = False,
    ) -> DoubleBarrier:
        """A place where so many ``parties`` (1 to 64) enter an ``async with`` together and leave it
        together.

        A party that dies is waited for no longer than ``ttl`` seconds. ``timeout``: how long to
        wait for the others, at the beginning and again at the end; None = for ever.
        ``cancel_on_loss`` interrupts the body when the others may have left without us.
        """
        return DoubleBarrier(
            self._recipes,
            name,
            parties=parties,
            ttl=ttl,
            timeout=timeout,
            cancel_on_loss=cancel_on_loss,
        )
