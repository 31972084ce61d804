"""Enter a transaction three times in every combination of ways, and exit in every order."""

import inspect
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from itertools import permutations, product

import pytest

from kvorum import JSON, AsyncClient, Client, InvalidRequest, Transaction


class Wrapper:
    def __init__(self, t):
        self.t = t

    def __enter__(self):
        self.t.__enter__()

    def __exit__(self, *error):
        self.t.__exit__(*error)

    async def __aenter__(self):
        await self.t.__aenter__()

    async def __aexit__(self, *error):
        await self.t.__aexit__(*error)


@contextmanager
def statement(t):
    with t:
        yield


@asynccontextmanager
async def async_statement(t):
    async with t:
        yield


async def enter(t, way):
    """Return a stack that exits the new block."""
    stack = AsyncExitStack()
    if hasattr(t, "__exit__"):
        stack.enter_context({"with": statement(t), "stack": t, "call": Wrapper(t)}[way])
    else:
        assert hasattr(t, "__aexit__")  # a lookup that no statement follows
        block = {"with": async_statement(t), "stack": t, "call": Wrapper(t)}[way]
        await stack.enter_async_context(block)
    return stack


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_blocks_commit_once_and_never_after_a_failed_write(cluster, is_blocking):
    async def check(t, key, ways, order, failing):
        stacks = []
        for way in ways:
            if stacks and "with" not in (ways[0], way):
                with pytest.raises(InvalidRequest, match="twice"):
                    await enter(t, way)
                for stack in reversed(stacks):
                    await stack.aclose()
                assert (await kv.get(key)).text == str(len(stacks))
                return
            stacks.append(await enter(t, way))
            t.increment(key)
        end = order.index(0)
        has_failed = failing in order[: end + 1]
        for step, i in enumerate(order):
            if i == failing:
                await stacks[i].__aexit__(KeyError, KeyError(), None)
            elif step == end and has_failed:
                with pytest.raises(InvalidRequest, match="nested"):
                    await stacks[i].aclose()
            else:
                await stacks[i].aclose()
            item = await kv.get(key)
            assert (item and item.text) == (None if has_failed or step < end else "3"), key

    all_ways = product(["with", "stack", "call"], repeat=3)
    async with AsyncClient(cluster.endpoints, timeout=60) as kv:
        with Client(cluster.endpoints, timeout=60) as blocking:
            for case in product(all_ways, permutations(range(3)), [None, 0, 1, 2]):
                t = (blocking if is_blocking else kv).transaction()
                await check(t, f"blocks {is_blocking} {case}", *case)


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("ways", [("with", "with"), ("with", "stack"), ("stack", "with")])
async def test_typed_transaction_commits_while_a_nested_block_is_open(cluster, is_blocking, ways):
    key = f"typed {is_blocking} {ways}"
    async with AsyncClient(cluster.endpoints, timeout=60) as kv:
        with Client(cluster.endpoints, timeout=60) as blocking:
            t = (blocking if is_blocking else kv).typed(JSON).transaction()
            outer = await enter(t, ways[0])
            async with await enter(t, ways[1]):
                t.put(key, 1)
                await outer.aclose()
                assert await kv.get(key) is not None


def test_repeated_exit_does_not_change_the_outcome(cluster):
    with Client(cluster.endpoints, timeout=60) as kv:
        with kv.transaction() as t:
            t.increment("exits")
            t.__exit__(None, None, None)
        stack = ExitStack()
        t = stack.enter_context(kv.transaction())
        t.increment("exits")
        t.__exit__(KeyError, KeyError(), None)
        with pytest.raises(InvalidRequest, match="ended with an error"):
            stack.close()
        assert kv.get("exits").text == "1"


def test_exit_is_recognized_as_a_coroutine_function():
    # `AsyncMock(spec=Transaction)` makes this check.
    method = inspect.getattr_static(Transaction, "__aexit__")
    assert inspect.iscoroutinefunction(inspect.unwrap(method))


async def test_transaction_that_is_not_entered_rejects_reads_and_writes(kv):
    t = kv.transaction()
    uses = (
        lambda: t.put("unentered", "1"),
        lambda: t.delete("unentered"),
        lambda: t.increment("unentered"),
        lambda: t.enqueue(kv.queue("unentered"), "1"),
        lambda: t.scan(prefix="unentered"),
        lambda: t.get("unentered"),
    )
    for use in uses:
        with pytest.raises(InvalidRequest, match="has not been entered"):
            await use()
    async with t:
        t.increment("unentered")
    assert (await kv.get("unentered")).text == "1"
