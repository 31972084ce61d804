"""Runs the shop and two smaller programs under the servers that `make app-servers` installs."""

import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.kit.programs import app_servers_environment

pytestmark = pytest.mark.kvorum_cluster(partitions=2)

STOCK = 30
ORDERS = [(f"customer{customer}", number) for number in range(6) for customer in range(8)]
OUTCOMES = {"sold": STOCK, "sold out": 10, "too many orders": 8}

GUNICORN = "{python} -m gunicorn shop:wsgi --workers 2 --bind fd://{fd}"
SERVERS = {
    "gunicorn-preload": f"{GUNICORN} --preload",
    "gunicorn-threads": f"{GUNICORN} --threads 4",
    "gunicorn-gevent": f"{GUNICORN} --worker-class gevent",
    "uwsgi": "uwsgi --module shop:wsgi --master --processes 2 --py-call-uwsgi-fork-hooks "
    "--need-app --virtualenv {venv} --http-socket fd://{fd}",
    "uvicorn": "{python} -m uvicorn shop:asgi --fd {fd}",
}
CELERY_CONFIG = """
broker_url = "filesystem://"
broker_transport_options = dict(data_folder_in="queue", data_folder_out="queue")
result_backend = "file://results"
worker_prefetch_multiplier = 100
worker_enable_remote_control = False
"""
CELERY_CALLER = f"""
from shop import buy_task, celery
celery.config_from_object("celeryconfig")
results = [buy_task.delay(*order) for order in {ORDERS}]
print("queued", flush=True)
for result in results:
    print(result.get(timeout=60, interval=0.05))
"""
HANGING_TASK = """
import threading, kvorum
from celery import Celery
celery, kv = Celery("hanging", config_source="celeryconfig"), kvorum.Client(timeout=30)

@celery.task(name="buy", soft_time_limit=3)
def buy(hangs_in):
    def sell(t):
        t.get("stock")
        t.put(f"orders/{hangs_in}", "sold")
        if kv.increment(f"attempts/{hangs_in}") == 1:
            kv.increment("stock", -1)  # makes the transaction's read stale
            if hangs_in == "sdk":
                kv.lock("checkout").acquire()
            threading.Event().wait()
    kv.run_transaction(sell)

if __name__ == "__main__":
    results = [buy.delay("sdk"), buy.delay("own code")]
    print("queued", flush=True)
    for result in results:
        print(type(result.get(timeout=60, interval=0.05, propagate=False)).__name__)
"""
IMPATIENT_ORDER = """
import shop
from django.test import RequestFactory
shop.checkout = shop.kv.lock("checkout", timeout=0)
print(shop.order(RequestFactory().put("/"), "ann", 1).status_code, flush=True)
"""
LOCK_FORMS = ("fresh", "shared", "fresh-reentrant", "shared-reentrant")
BANK = f"""
import kvorum
from fastapi import Depends, FastAPI
app, kv = FastAPI(), kvorum.Client(timeout=30)

def new_lock(form):
    return kv.lock(form, ttl=60, timeout=60, reentrant="reentrant" in form)

shared = {{form: new_lock(form) for form in {LOCK_FORMS}}}

def account_lock(form: str):
    with shared[form] if "shared" in form else new_lock(form) as lock:
        yield lock

@app.post("/{{form}}")
def deposit(form: str, lock=Depends(account_lock)):
    kv.put(form, str(int(kv.get(form).value) + 1), holding=lock)
"""
DEPOSITS = 100


@pytest.fixture
def run(kvorum_cluster, tmp_path):
    """Return a context manager that runs a command, and then kills all of its processes."""
    environment = app_servers_environment(Path(__file__).parent)
    environment |= {"KVORUM_ENDPOINTS": kvorum_cluster.endpoints, "HOME": str(tmp_path)}

    @contextmanager
    def running(command, **options):
        with subprocess.Popen(
            command,
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.DEVNULL,
            process_group=0,
            **options,
        ) as process:
            try:
                yield process
            finally:
                os.killpg(process.pid, signal.SIGKILL)

    return running


@pytest.fixture
def kv(kvorum_cluster):
    with kvorum_cluster.client(timeout=30) as kv:
        kv.put("stock", str(STOCK))
        yield kv


@contextmanager
def leader_crash(cluster, kv):
    """After the block, wait for the first sale, and kill the leader that stores the stock."""
    leader = cluster.leader(kv.partition_of("stock").group)
    with kv.watch("stock") as sales:
        yield
        assert sales.next(timeout=60), "nothing was sold"
        leader.kill()


def check_sales(kv, outcomes):
    assert Counter(outcomes) == OUTCOMES
    assert kv.get("stock").text == "0"
    assert kv.count(prefix="orders/") == STOCK


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.rotated(after=2)
def test_web_server_sells_exactly_the_stock_during_leader_crash(server, run, kvorum_cluster, kv):
    def buy(order):
        with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
            connection.request("PUT", "/orders/{}/{}".format(*order))
            return connection.getresponse().read().decode()

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(8) as pool:
        values = {"python": sys.executable, "venv": sys.prefix, "fd": listener.fileno()}
        command = [word.format(**values) for word in SERVERS[server].split()]
        with run(command, pass_fds=[listener.fileno()]):
            with leader_crash(kvorum_cluster, kv):
                outcomes = pool.map(buy, ORDERS)
            check_sales(kv, outcomes)
            kv.put("flags/closed", "")
            while (outcome := buy(ORDERS[0])) != "closed":  # until the worker's view has the flag
                assert outcome == "too many orders"


@pytest.fixture
def celery_config(tmp_path):
    (tmp_path / "celeryconfig.py").write_text(CELERY_CONFIG)
    for folder in ("queue", "results"):
        (tmp_path / folder).mkdir()


@pytest.mark.usefixtures("celery_config")
def test_celery_sells_exactly_the_stock_during_leader_crash(run, kvorum_cluster, kv):
    worker = "-m celery --config celeryconfig --app shop worker --pool prefork --concurrency 2"
    pipes = {"stdout": subprocess.PIPE, "text": True}
    with run([sys.executable, "-c", CELERY_CALLER], **pipes) as caller, ExitStack() as stack:
        # The worker starts afterwards, because it could read a half-written message file.
        assert caller.stdout.readline() == "queued\n"
        with leader_crash(kvorum_cluster, kv):
            stack.enter_context(run([sys.executable, *worker.split()]))
        check_sales(kv, caller.stdout.read().splitlines())


@pytest.mark.usefixtures("celery_config")
@pytest.mark.rotated
def test_celery_soft_time_limit_ends_transaction_with_stale_reads(run, kv, tmp_path):
    (tmp_path / "hanging.py").write_text(HANGING_TASK)
    worker = "-m celery --app hanging worker --pool prefork --concurrency 2"
    pipes = {"stdout": subprocess.PIPE, "text": True}
    with kv.lock("checkout"), run([sys.executable, "hanging.py"], **pipes) as caller:
        assert caller.stdout.readline() == "queued\n"
        with run([sys.executable, *worker.split()]):
            assert caller.stdout.read().split() == ["SoftTimeLimitExceeded"] * 2
    assert all(item.text == "1" for item in kv.scan(prefix="attempts/"))
    assert kv.count(prefix="orders/") == 0


@pytest.mark.parametrize("form", LOCK_FORMS)
@pytest.mark.rotated(after=1)
def test_fastapi_lock_dependency_counts_every_deposit_without_warning(form, run, kv, tmp_path):
    """FastAPI enters a dependency, runs the route and exits in different threads of one pool."""

    def deposit(_):
        with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
            connection.request("POST", f"/{form}")
            return connection.getresponse().status

    (tmp_path / "bank.py").write_text(BANK)
    log = tmp_path / "log"
    kv.put(form, "0")
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as errors:
        server = f"-m uvicorn bank:app --log-level error --fd {listener.fileno()}"
        with (
            ThreadPoolExecutor(8) as pool,
            run([sys.executable, *server.split()], pass_fds=[listener.fileno()], stderr=errors),
        ):
            statuses = Counter(pool.map(deposit, range(DEPOSITS)))
    assert log.read_text() == ""
    assert statuses == {200: DEPOSITS}
    assert int(kv.get(form).value) == DEPOSITS


@pytest.mark.rotated
def test_shop_returns_503_for_a_temporary_error(run, kv):
    command = [sys.executable, "-c", IMPATIENT_ORDER]
    with kv.lock("checkout"), run(command, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"503\n"
