"""The storages for `limits`, with Flask-Limiter and against the memory storage of `limits`."""

import asyncio
import gc
import random
import socket
import subprocess
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask
from flask_limiter import Limiter
from freezegun import freeze_time
from limits import parse
from limits.aio.strategies import STRATEGIES as ASYNC_STRATEGIES
from limits.errors import ConfigurationError, StorageError
from limits.storage import MemoryStorage, storage_from_string
from limits.strategies import STRATEGIES

from kvorum import ClientClosed, Unavailable, WrongLoop
from kvorum._core.call import CommandCall
from kvorum._kv.circuit_breaker import OUTAGES
from kvorum.limits import AsyncKvorumStorage, KvorumStorage
from kvorum.testing import Cluster

ALL = pytest.mark.parametrize(
    "strategy", ["fixed-window", "moving-window", "sliding-window-counter"]
)


@pytest.fixture(scope="module")
def uri():
    with Cluster(nodes=1, partitions=4) as cluster:
        yield f"kvorum://{cluster.endpoints}/shop"


@pytest.fixture
def storage(uri):
    storage = KvorumStorage(uri, timeout=30)
    with storage.client:
        storage.reset()
        yield storage


def application(uri, strategy):
    app = Flask(__name__)
    limiter = Limiter(
        lambda: "\x00{ada}" * 5000,
        app=app,
        default_limits=["10 per 100 years"],
        strategy=strategy,
        storage_uri=uri,
        storage_options={"timeout": 30},
        headers_enabled=True,
    )
    app.add_url_rule("/", "index", lambda: "hello")
    return app, limiter.storage.client


@ALL
def test_flask_applications_share_an_exact_limit(uri, storage, strategy):
    apps, clients = zip(application(uri, strategy), application(uri, strategy), strict=True)
    with clients[0], clients[1], ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(lambda app: app.test_client().get("/"), apps * 15))
    assert sorted(one.status_code for one in responses) == [200] * 10 + [429] * 20
    (item,) = storage.client.scan(prefix="limits/")
    assert item.lease


@ALL
def test_threads_need_at_most_one_write_per_hit(storage, strategy, monkeypatch):
    limiter, limit = STRATEGIES[strategy](storage), parse("90 per 100 years")
    dispatcher, requests = storage.client._original._caller.dispatcher, []
    submit = type(dispatcher).submit

    def counting(self, call):
        requests.append(call)
        submit(self, call)

    monkeypatch.setattr(type(dispatcher), "submit", counting)
    with ThreadPoolExecutor(32) as pool:
        assert sum(pool.map(lambda _: limiter.hit(limit), range(96))) == 90
    assert 0 < sum(isinstance(call, CommandCall) for call in requests) <= 96


HITS_ACROSS_FORK_AND_INTERRUPT = """
import os, signal, sys, threading, time
from kvorum.limits import KvorumStorage

storage, node = KvorumStorage(sys.argv[1], timeout=60), int(sys.argv[2])

def hit():
    print(storage.acquire_entry("a", 3, 3600), flush=True)

def wait_for_queued_hit(then):
    while not any(window.waiting for window in list(storage._limits._windows._active.values())):
        time.sleep(0.01)
    then()

hit()
os.kill(node, signal.SIGSTOP)
thread = threading.Thread(target=hit)
thread.start()
while not storage.client._original._caller.dispatcher.pending.calls:
    time.sleep(0.01)
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    threading.Thread(target=wait_for_queued_hit, args=[lambda: os.kill(os.getpid(), 2)]).start()
    hit()
except KeyboardInterrupt:
    pass
if os.fork():
    os.kill(node, signal.SIGCONT)
    thread.join()
    os.wait()
    hit()
else:
    hit()
    os._exit(0)
"""


def test_moving_window_survives_an_interrupt_and_a_fork_during_a_hit():
    with Cluster(nodes=1) as cluster:
        arguments = f"kvorum://{cluster.endpoints}", str(cluster.nodes[0]._process.pid)
        command = [sys.executable, "-c", HITS_ACROSS_FORK_AND_INTERRUPT, *arguments]
        output = subprocess.check_output(command, text=True)
    assert (output.count("True"), output.count("False")) == (3, 1)


@pytest.mark.parametrize("strategy", ["moving-window", "sliding-window-counter"])
def test_window_agrees_with_memory_storage(storage, strategy):
    ours, theirs = (STRATEGIES[strategy](one) for one in (storage, MemoryStorage()))
    limit, generator = parse("5/hour"), random.Random(1)
    with freeze_time("2100-01-01", real_asyncio=True) as clock:
        for _ in range(60):
            clock.tick(generator.uniform(0, 1200))
            cost = generator.choice([1, 1, 2, 6])
            assert ours.hit(limit, cost=cost) == theirs.hit(limit, cost=cost)
            expected = tuple(theirs.get_window_stats(limit))
            assert tuple(ours.get_window_stats(limit)) == pytest.approx(expected, abs=0.01)


def test_fixed_window_reports_its_end_and_restarts(storage):
    storage.incr("long", 3600)
    assert storage.get_expiry("long") == pytest.approx(time.time() + 3600, abs=60)
    storage.incr("short", 1)
    assert storage.get("long") == 1
    while storage.incr("short", 1) > 1:
        pass  # further hits must not extend the window


@ALL
def test_clear_and_reset_delete_only_their_keys(storage, strategy):
    limiter, limit = STRATEGIES[strategy](storage), parse("1 per 100 years")
    storage.client.put("other", "1")
    assert all([limiter.hit(limit, "ada"), limiter.hit(limit, "bob")])
    limiter.clear(limit, "ada")
    assert (limiter.test(limit, "ada"), limiter.test(limit, "bob")) == (True, False)
    assert storage.reset() == 1
    assert storage.client.get("other") is not None


def test_unreachable_cluster_fails_check_and_raises_storage_error(storage):
    assert storage.check()
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        down = KvorumStorage(f"kvorum://127.0.0.1:{unused.getsockname()[1]}", True, timeout=0.1)
        with down.client:
            assert not down.check()
            with pytest.raises(StorageError):
                down.incr("a", 1)


@pytest.mark.parametrize("text", ["kvorum://a:b", "kvorum://a:1?tls=1", "kvorum://a:1/{x}"])
def test_invalid_uri_is_rejected(text):
    with pytest.raises(ConfigurationError):
        KvorumStorage(text)


@pytest.mark.parametrize("host", ["@127.0.0.1:1", "@127.0.0.1:1/shop", "@", "@127.0.0.1:x"])
@pytest.mark.parametrize(
    "password", ["XX/XX", "XX?XX", "XX#XX", "[XX]", "XX\u2100XX", "77/{XX", "X@XX/XX"]
)
def test_uri_error_contains_no_part_of_password(password, host):
    with pytest.raises(ConfigurationError, match="percent-encode") as raised:
        KvorumStorage(f"kvorum://ada:{password}{host}")
    assert not any(part in str(raised.value) for part in ("XX", "77"))
    assert raised.value.__context__ is None


@pytest.mark.parametrize("namespace", ["ada@example.org", "shop@eu:test", "shop@", "shop@/web"])
def test_uri_accepts_encoded_password_and_namespace_with_at_sign(namespace):
    with KvorumStorage(f"kvorum://ada:X%2FX@127.0.0.1:1/{namespace}").client as client:
        assert client._original._caller.name_prefix == f"{namespace}/".encode()


# --- Outages ---

NOT_SENT = "the request was not sent"
FORKING_SERVER = f"""
import os, sys
from kvorum import Unavailable
from kvorum._kv.circuit_breaker import OUTAGES
from kvorum.limits import KvorumStorage

storage = KvorumStorage(sys.argv[1], timeout=0.1)

def hit_twice():
    for _ in range(2):
        try:
            storage.incr("a", 60)
        except Unavailable as error:
            print("rejected" if "{NOT_SENT}" in str(error) else "tried", flush=True)

hit_twice()
if os.fork():
    os.wait()
else:
    hit_twice()
"""


@pytest.fixture
def unreachable():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"kvorum://127.0.0.1:{unused.getsockname()[1]}"


@pytest.mark.parametrize("rest", ["XX@db:7400", "XX@db:7400/shop ", "XX@db", "XX@"])
def test_password_that_parses_as_port_is_hidden_in_errors(unreachable, rest, caplog):
    caplog.set_level("DEBUG", "kvorum")
    storage = KvorumStorage(f"{unreachable}/{rest}", timeout=0.1)
    with storage.client:
        for call in (storage.reset, lambda: storage.get("a"), lambda: storage.incr("a", 1)):
            with pytest.raises(Unavailable, match="percent-encode") as raised:
                call()
            shown = repr(raised.value) + caplog.text
            assert not any(part in shown for part in ("XX", unreachable.rpartition(":")[2]))


def wait_until(condition):
    while not condition():
        threading.Event().wait(0.02)


def is_counted(storage, key):
    try:
        return storage.incr(key, 3600) > 0
    except OUTAGES:
        return False


@pytest.mark.parametrize(("fail", "recover"), [("kill", "start"), ("pause", "resume")])
@pytest.mark.rotated(after=1)
def test_storage_fails_immediately_until_outage_ends(fail, recover):
    with Cluster(nodes=1, partitions=4) as cluster:
        storage = KvorumStorage(f"kvorum://{cluster.endpoints}/shop", timeout=1)
        with storage.client:
            wait_until(storage.check)
            getattr(cluster.nodes[0], fail)()
            assert not is_counted(storage, "a")
            for strategy in STRATEGIES.values():
                limiter = strategy(storage)
                for method in (limiter.hit, limiter.test, limiter.get_window_stats, limiter.clear):
                    with pytest.raises(Unavailable, match=NOT_SENT):
                        method(parse("5/hour"), method.__name__)
            assert not storage.check()
            getattr(cluster.nodes[0], recover)()
            wait_until(storage.check)
            wait_until(lambda: is_counted(storage, "a"))
            assert storage.client.count(timeout=30) == 1, "a probe has stored a key"


def test_failover_rejects_no_hit():
    with Cluster(nodes=3) as cluster:
        storage = KvorumStorage(f"kvorum://{cluster.endpoints}", timeout=60)
        with storage.client:
            assert storage.incr("a", 3600) == 1
            cluster.leader().kill()
            assert [storage.incr("a", 3600) for _ in range(2)] == [2, 3]


@pytest.mark.rotated
def test_outage_of_some_partitions_spares_the_others():
    with Cluster(nodes=4, partitions=4) as cluster:
        storage = KvorumStorage(f"kvorum://{cluster.endpoints}", timeout=1)
        with storage.client, cluster.client(timeout=30) as kv:
            wait_until(storage.check)
            killed = {node.address for node in cluster.nodes[:2]}
            by_survival = {
                not killed <= set(kv.partition_of(f"limits/{key}/fixed").replicas): key
                for key in "abcdefghijklmnop"
            }
            for node in cluster.nodes[:2]:
                node.kill()
            assert not is_counted(storage, by_survival[False])
            wait_until(lambda: is_counted(storage, by_survival[True]))
            with pytest.raises(Unavailable, match=NOT_SENT):
                storage.get(by_survival[False])


@pytest.mark.parametrize("path", ["", "/shop@eu"])
def test_child_forked_during_outage_has_its_own_probes(unreachable, path):
    uri = unreachable + path
    output = subprocess.check_output([sys.executable, "-c", FORKING_SERVER, uri], text=True)
    assert output.split() == ["tried", "rejected"] * 2


def test_client_closed_during_outage_raises_client_closed(unreachable):
    storage = KvorumStorage(unreachable, timeout=0.1)
    with storage.client:
        assert not storage.check()
    with pytest.raises(ClientClosed):
        storage.get("a")


@pytest.mark.parametrize("fail", ["kill", "pause"])
@pytest.mark.parametrize("call", [KvorumStorage.check, lambda storage: is_counted(storage, "a")])
@pytest.mark.rotated(after=1)
def test_storage_dropped_during_outage_is_freed_and_stops_its_thread(fail, call):
    with Cluster(nodes=1) as cluster:
        storage = KvorumStorage(f"kvorum://{cluster.endpoints}", timeout=0.5)
        while not call(storage):
            pass
        getattr(cluster.nodes[0], fail)()
        while call(storage):
            pass
        reference, runner = weakref.ref(storage), storage.client._thread._runner
        del storage

        def has_stopped():
            gc.collect()
            return runner.is_gone

        wait_until(has_stopped)
        assert reference() is None


# --- limits.aio ---


@ALL
async def test_async_and_blocking_storages_share_an_exact_limit(uri, storage, strategy):
    awaited, limit = storage_from_string(f"async+{uri}", timeout=30), parse("10 per 100 years")
    limiter, blocking = ASYNC_STRATEGIES[strategy](awaited), STRATEGIES[strategy](storage)
    async with awaited.client:
        assert await awaited.check()
        assert (await limiter.get_window_stats(limit)).remaining == 10
        assert blocking.hit(limit, cost=3)
        assert sum(await asyncio.gather(*(limiter.hit(limit) for _ in range(30)))) == 7
        assert not await limiter.test(limit)
        expected = tuple(blocking.get_window_stats(limit))
        assert tuple(await limiter.get_window_stats(limit)) == pytest.approx(expected, abs=60)
        await limiter.clear(limit)
        assert blocking.hit(limit, cost=10)
        assert await awaited.reset() == 1


@ALL
async def test_async_storage_works_with_eager_tasks(uri, storage, strategy):
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    awaited, limit = storage_from_string(f"async+{uri}", timeout=30), parse("3 per 100 years")
    limiter = ASYNC_STRATEGIES[strategy](awaited)
    async with awaited.client, asyncio.timeout(30):
        assert sum(await asyncio.gather(*(limiter.hit(limit) for _ in range(5)))) == 3


async def test_async_storage_fails_immediately_during_outage_until_closed(unreachable):
    storage = AsyncKvorumStorage(f"async+{unreachable}/XX@db", wrap_exceptions=True, timeout=0.1)
    async with storage.client:
        for message in ("percent-encode", NOT_SENT):
            with pytest.raises(StorageError) as raised:
                await storage.acquire_entry("a", 5, 60)
            assert message in str(raised.value.storage_error)
            assert "XX" not in str(raised.value.storage_error)
        assert not await storage.check()
    with pytest.raises(StorageError) as raised:
        await storage.get("a")
    assert isinstance(raised.value.storage_error, ClientClosed)


def test_async_storage_forgets_the_outage_of_a_closed_loop(unreachable):
    storage = AsyncKvorumStorage(f"async+{unreachable}", timeout=0.1)
    for _ in range(2):
        with pytest.raises(Unavailable) as raised:
            asyncio.run(storage.incr("a", 60))
        assert NOT_SENT not in str(raised.value)
    asyncio.run(storage.client.close())


async def test_async_storage_rejects_a_second_open_loop(uri, storage):
    awaited = AsyncKvorumStorage(f"async+{uri}", timeout=30)
    async with awaited.client:
        assert await awaited.acquire_entry("a", 2, 3600)
        with pytest.raises(WrongLoop):
            await asyncio.to_thread(asyncio.run, awaited.acquire_entry("a", 2, 3600))
        assert await awaited.acquire_entry("a", 2, 3600)
