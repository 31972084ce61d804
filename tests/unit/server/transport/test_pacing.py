"""The work of API calls per event loop iteration. The clocks count work, so no test is timed."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import store_pb2 as store
from kvorum_server.node import node as node_module
from kvorum_server.transport.http2.connection import SLICE_BYTES
from kvorum_server.transport.http2.stepper import Pending, Stepper
from kvorum_server.transport.paced_task import Paced
from kvorum_server.transport.pacing import SLICE_SECONDS, Lane, Pacer
from kvorum_server.transport.status import Status
from tests.kit.http2 import connected
from tests.kit.local_node import local_node

pytestmark = pytest.mark.uvloop

STEPS_PER_SLICE = 4
BURST = 200


class Work:
    """A pacer whose clock advances only in :meth:`do`."""

    def __init__(self) -> None:
        self.done: list[object] = []
        self.pacer = Pacer(lambda: len(self.done) * SLICE_SECONDS / (STEPS_PER_SLICE - 0.5))

    def do(self, name: object) -> None:
        self.done.append(name)

    def use_up_slice(self) -> None:
        for _ in range(STEPS_PER_SLICE):
            Lane(self.pacer).run(partial(self.do, "other"))

    async def wait_for(self, count: int) -> None:
        for _ in range(count + 1):
            await asyncio.sleep(0)
        assert len(self.done) == count


@contextlib.contextmanager
def growth_per_iteration(count: Callable[[], int]) -> Iterator[list[int]]:
    """Yield a list that finally has the increase of `count` in each event loop iteration."""
    loop = asyncio.get_running_loop()
    growth: list[int] = []

    def sample(before: int) -> None:
        nonlocal handle
        growth.append(count() - before)
        handle = loop.call_soon(sample, count())

    initial = count()
    handle = loop.call_soon(sample, initial)
    try:
        yield growth
    finally:
        handle.cancel()
        growth.append(count() - initial - sum(growth))


async def test_lane_runs_a_burst_in_order_and_in_slices() -> None:
    work = Work()
    lane = Lane(work.pacer)
    with growth_per_iteration(lambda: len(work.done)) as growth:
        for number in range(BURST):
            lane.run(partial(work.do, number))
        assert len(work.done) == STEPS_PER_SLICE
        await work.wait_for(BURST)
    assert work.done == list(range(BURST))
    assert max(growth) == STEPS_PER_SLICE


async def test_burst_delays_another_lane_by_one_slice() -> None:
    work = Work()
    busy = Lane(work.pacer)
    for number in range(BURST):
        busy.run(partial(work.do, number))
    Lane(work.pacer).run(partial(work.do, "renewal"))
    await work.wait_for(BURST + 1)
    assert work.done.index("renewal") == 2 * STEPS_PER_SLICE


async def test_failed_step_does_not_stop_the_queue() -> None:
    work, errors = Work(), []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    lane = Lane(work.pacer)
    work.use_up_slice()
    lane.run(lambda: 1 / 0)
    lane.run(partial(work.do, "next"))
    await work.wait_for(STEPS_PER_SLICE + 1)
    assert [type(context["exception"]) for context in errors] == [ZeroDivisionError]


@pytest.mark.parametrize("is_stepped", [True, False])
@pytest.mark.parametrize("ending", ["result", "cancellation", "result and cancellation"])
async def test_burst_of_endings_resumes_each_handler_once_and_in_slices(is_stepped, ending) -> None:
    work, failures = Work(), []
    lane = Lane(work.pacer)
    requests = [Pending() for _ in range(BURST)]

    async def serve(request: Pending) -> None:
        try:
            await request
            work.do("result")
        except asyncio.CancelledError:
            work.do("cancellation")

    async def serve_paced(request: Pending) -> None:
        await Paced(serve(request), lane)

    if is_stepped:
        handlers = [Stepper(serve(request), failures.append, lane) for request in requests]
        for stepper in handlers:
            stepper.step()
    else:
        handlers = [asyncio.create_task(serve_paced(request)) for request in requests]
    await asyncio.sleep(0)
    with growth_per_iteration(lambda: len(work.done)) as growth:
        if "result" in ending:
            for request in requests:
                request.complete()
            await asyncio.sleep(0)  # most handlers now wait in the lane
        if "cancellation" in ending:
            for handler in handlers:
                handler.cancel()
        await work.wait_for(BURST)
    assert max(growth) <= 2 * STEPS_PER_SLICE
    assert (work.done[-1], failures) == (ending.split()[-1], [])


async def test_queued_task_receives_the_exception_of_its_future() -> None:
    work, future = Work(), asyncio.get_running_loop().create_future()
    task = asyncio.ensure_future(Paced(future, Lane(work.pacer)))
    await asyncio.sleep(0)
    work.use_up_slice()
    future.set_exception(TimeoutError())
    with pytest.raises(TimeoutError):
        await task


# --- On a node ---


@pytest.fixture
def one_step_per_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give nodes a clock on which every step uses up the slice."""
    clock = partial(next, itertools.count(0.0, 2 * SLICE_SECONDS))
    monkeypatch.setattr(node_module, "Pacer", partial(Pacer, clock))


VALUE = bytes(SLICE_BYTES // 2)
ETCD_PUT = etcd.PutRequest(key=b"k", value=VALUE)


@pytest.mark.usefixtures("one_step_per_slice")
@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("/etcdserverpb.KV/Txn", etcd.TxnRequest(success=[etcd.RequestOp(request_put=ETCD_PUT)])),
        ("/kvorum.v1.Store/Put", store.PutRequest(key=b"k", value=VALUE)),
    ],
)
async def test_grpc_burst_starts_and_ends_few_calls_per_iteration(tmp_path: Path, path, message):
    async with local_node(tmp_path) as node, connected(node.config.listen) as client:
        await client.round_trip()
        calls = node.backends._shared.limits._calls
        with growth_per_iteration(lambda: calls.requests) as growth:
            responses = [client.call(path, message.SerializeToString()) for _ in range(BURST)]
            await client.wait_for_all()
    assert {response.status for response in responses} == {Status.OK.value}
    assert 0 < max(growth) <= 4
    assert 0 < -min(growth) <= 2


@pytest.mark.usefixtures("one_step_per_slice")
@pytest.mark.parametrize(("method", "path"), [("POST", "/v3/kv/put"), ("PUT", "/v1/kv/k")])
async def test_http_burst_starts_and_ends_few_calls_per_iteration(tmp_path: Path, method, path):
    async def send() -> int:
        async with session.request(method, path, json={"key": "aw=="}) as response:
            return response.status

    async with (
        local_node(tmp_path) as node,
        aiohttp.ClientSession(f"http://{node.config.listen}") as session,
    ):
        calls = node.backends._shared.limits._calls
        with growth_per_iteration(lambda: calls.requests) as growth:
            statuses = await asyncio.gather(*(send() for _ in range(BURST)))
    assert all(status < 300 for status in statuses)
    assert 0 < max(map(abs, growth)) <= 2
