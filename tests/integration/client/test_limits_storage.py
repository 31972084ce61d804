"""The ``kvorum://`` storage, with Flask-Limiter and against the memory storage of `limits`."""

import random
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask
from flask_limiter import Limiter
from freezegun import freeze_time
from limits import parse
from limits.errors import ConfigurationError, StorageError
from limits.storage import MemoryStorage
from limits.strategies import STRATEGIES

from kvorum.limits import KvorumStorage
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
