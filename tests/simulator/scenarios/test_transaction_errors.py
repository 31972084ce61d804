"""Tests of the exceptions of transactions, after stale reads or incorrect use."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress

import pytest

from kvorum import Conflict, DeadlineExceeded, InvalidRequest, OutOfBounds
from tests.simulator.scenarios.contention import KEYS, write_until
from tests.simulator.scenarios.process_cluster import run_client


@pytest.mark.parametrize("read", [lambda t: t.get("k"), lambda t: anext(t.scan(prefix="k"))])
def test_exception_propagates_only_after_valid_reads(read):
    async def program(kv):
        async def check(t):
            value = (await read(t)).text
            t.put("other", "discarded")
            if value == "old":
                await kv.put("k", "new")
            raise ValueError(value)

        await kv.put("k", "old")
        with pytest.raises(ValueError, match="new"):
            await kv.run_transaction(check)
        assert await kv.get("other") is None
        await kv.put("k", "old")
        with pytest.raises(Conflict) as conflict:
            await kv.run_transaction(check, attempts_max=1)
        assert str(conflict.value.__cause__) == "old"
        await kv.put("k", "old")
        for value, notes in (("old", 1), ("new", 0)):
            with pytest.raises(ValueError, match=value) as raised:
                async with kv.transaction() as t:
                    await check(t)
            assert len(getattr(raised.value, "__notes__", ())) == notes

    run_client(program)


def test_bound_that_a_stale_read_exceeds_is_not_reported():
    async def program(kv):
        async def pay(t):
            price = int((await t.get("price")).value)
            if price > 5:
                await kv.put("price", "5")
            t.put("price", "0")
            t.increment("{elsewhere}", price, maximum=5)

        assert await kv.partition_of("price") != await kv.partition_of("{elsewhere}")
        await kv.put("price", "9")
        await kv.run_transaction(pay)
        await kv.put("price", "1")
        with pytest.raises(OutOfBounds):
            await kv.run_transaction(pay)

    run_client(program)


def test_exception_under_constant_writes_propagates():
    async def program(kv):
        async def fail(t):
            for key in KEYS:
                await t.get(key)
            raise KeyError

        over = asyncio.Event()
        writers = [asyncio.create_task(write_until(over, kv)) for _ in range(4)]
        with pytest.raises(KeyError):
            await kv.run_transaction(fail, attempts_max=8)
        over.set()
        await asyncio.gather(*writers)

    run_client(program)


def test_impossible_validation_is_chained_to_the_exception():
    async def program(kv):
        async def fail_late(t):
            await t.get("k")
            await asyncio.sleep(2)
            raise KeyError

        with pytest.raises(DeadlineExceeded) as raised:
            await kv.run_transaction(fail_late, timeout=1)
        assert isinstance(raised.value.__cause__, KeyError)

    run_client(program)


def test_conflict_of_a_block_names_run_transaction():
    async def program(kv):
        async def block():
            async with kv.transaction() as t:
                await t.get("k")
                await kv.put("k", "1")

        with pytest.raises(Conflict, match="run_transaction"):
            await block()

    run_client(program)


def test_transaction_that_is_entered_twice_commits_once():
    async def program(kv):
        async def deposit(t):
            async with t:
                t.increment("balance")

        await kv.run_transaction(deposit)
        assert (await kv.get("balance")).value == b"1"

    run_client(program)


@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.parametrize("inner_write", [None, "put", "enqueue"])
def test_caught_error_of_a_nested_block_prevents_the_commit_only_after_a_write(reads, inner_write):
    async def program(kv):
        with pytest.raises(InvalidRequest, match="nested") if inner_write else nullcontext():
            async with kv.transaction() as t:
                t.put("outer", "")
                if reads:
                    await t.get("other")
                with suppress(KeyError):
                    async with t:
                        if inner_write == "put":
                            t.put("inner", "")
                        elif inner_write == "enqueue":
                            t.enqueue(kv.queue("q"), "")
                        raise KeyError
        keys = [item.key async for item in kv.scan(prefix="")]
        assert keys == ([] if inner_write else [b"outer"])
        assert await kv.queue("q").size() == 0

    run_client(program)


def test_error_after_a_nested_block_discards_that_blocks_writes():
    async def program(kv):
        with suppress(KeyError):
            async with kv.transaction() as t:
                async with t:
                    t.put("k", "")
                raise KeyError
        assert await kv.get("k") is None

    run_client(program)


def test_caught_conflict_of_a_nested_block_is_retried():
    async def program(kv):
        async def deposit(t):
            t.increment("balance")
            with suppress(Conflict):
                async with t:
                    if await t.get("k") is None:
                        await kv.put("k", "")

        await kv.run_transaction(deposit)
        assert (await kv.get("balance")).value == b"1"

    run_client(program)


@pytest.mark.parametrize("consumed", range(3))
def test_scan_that_outlives_its_transaction_raises(consumed):
    async def program(kv):
        await kv.put_many({"{a}1": "", "{a}2": ""})
        async with kv.transaction() as t:
            items = t.scan(prefix="{a}")
            for _ in range(consumed):
                await anext(items)
        with pytest.raises(InvalidRequest, match="cannot be validated"):
            await anext(items)

    run_client(program)


def test_nested_block_that_outlives_a_failed_transaction_does_not_commit():
    async def helper(t):
        async with t:
            await asyncio.sleep(2)

    async def program(kv):
        with suppress(KeyError):
            async with kv.transaction() as t:
                t.put("k", "")
                task = asyncio.create_task(helper(t))
                await asyncio.sleep(1)
                raise KeyError
        await task
        assert await kv.get("k") is None

    run_client(program, partitions=1)


def test_failed_write_of_overlapping_nested_blocks_prevents_the_commit():
    async def fail(t):
        async with t:
            t.put("k", "")
            await asyncio.sleep(1)
            raise KeyError

    async def wait(t):
        async with t:
            await asyncio.sleep(2)

    async def program(kv):
        with pytest.raises(InvalidRequest, match="nested"):
            async with kv.transaction() as t:
                await asyncio.gather(fail(t), wait(t), return_exceptions=True)
        assert await kv.get("k") is None

    run_client(program, partitions=1)


@pytest.mark.parametrize("is_closed", [False, True])
def test_nested_block_of_an_unfinished_generator_does_not_prevent_the_commit(is_closed):
    async def keys(t):
        async with t:
            yield "k"

    async def program(kv):
        async with kv.transaction() as t:
            generator = keys(t)
            t.increment(await anext(generator))
            if is_closed:
                await generator.aclose()
        assert await kv.get("k") is not None
        await generator.aclose()
        assert (await kv.get("k")).value == b"1"

    run_client(program, partitions=1)


@pytest.mark.parametrize("fails", [False, True])
def test_outermost_block_that_exits_in_another_task_decides_the_outcome(fails):
    async def block(t):
        async with t:
            yield

    async def program(kv):
        t = kv.transaction()
        outer, inner = block(t), block(t)
        await anext(outer)
        t.put("k", "")
        await anext(inner)
        with suppress(KeyError, StopAsyncIteration):
            await asyncio.ensure_future(outer.athrow(KeyError()) if fails else anext(outer))
        assert (await kv.get("k") is None) == fails
        await anext(inner, None)
        assert (await kv.get("k") is None) == fails

    run_client(program, partitions=1)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("closed", ["in a generator", "after pop_all", "after push", "last"])
def test_nested_block_of_an_exit_stack_does_not_decide_the_outcome(closed, fails):
    @asynccontextmanager
    async def resources():
        async with AsyncExitStack() as stack:
            yield stack

    async def nest(t, stack):
        if closed == "in a generator":
            async with resources() as inner:
                await inner.enter_async_context(t)
        elif closed == "after pop_all":
            await asyncio.create_task(stack.enter_async_context(t))
            await stack.pop_all().aclose()
        elif closed == "after push":
            stack.push_async_exit(await t.__aenter__())
            await stack.aclose()
        else:
            await stack.enter_async_context(t)

    async def program(kv):
        async with AsyncExitStack() as stack:
            with suppress(KeyError):
                async with kv.transaction() as t:
                    t.put("k", "")
                    await nest(t, stack)
                    assert await kv.get("k") is None
                    if fails:
                        raise KeyError
            assert (await kv.get("k") is None) == fails
        assert (await kv.get("k") is None) == fails

    run_client(program, partitions=1)


@pytest.mark.parametrize("fails", [False, True])
def test_outermost_exit_stack_that_closes_in_another_task_decides_the_outcome(fails):
    async def program(kv):
        outer = AsyncExitStack()
        t = await outer.enter_async_context(kv.transaction())
        t.put("k", "")
        async with t:
            await asyncio.create_task(
                outer.__aexit__(KeyError, KeyError(), None) if fails else outer.aclose()
            )
            assert (await kv.get("k") is None) == fails
        assert (await kv.get("k") is None) == fails

    run_client(program, partitions=1)


@pytest.mark.parametrize("is_caught_inside", [False, True])
def test_nested_block_that_an_exception_resumes_does_not_decide_the_outcome(is_caught_inside):
    async def fail():
        raise KeyError

    async def nest(t):
        async with t:
            with suppress(KeyError) if is_caught_inside else nullcontext():
                await asyncio.create_task(fail())

    class Request:
        def __init__(self, t):
            self.t = t

        def __await__(self):
            return nest(self.t).__await__()

    async def responses(t):
        yield await Request(t)

    async def program(kv):
        async with kv.transaction() as t:
            t.put("k", "")
            with suppress(KeyError):
                async for _ in responses(t):
                    pass
            assert await kv.get("k") is None
        assert await kv.get("k") is not None

    run_client(program, partitions=1)
