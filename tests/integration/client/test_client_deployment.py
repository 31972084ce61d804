"""The blocking client after a fork, among greenlets, and when it is dropped."""

import asyncio
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.integration.support.dns_server import DnsServer
from tests.kit.cluster import Cluster, eventually
from tests.kit.guarded import PASSWORD, guarded_cluster
from tests.kit.preload import preloading
from tests.kit.programs import app_servers_environment

PRELUDE = """
import asyncio, contextlib, contextvars, ctypes, gc, os, signal, sys, threading, time, warnings
import kvorum
warnings.filterwarnings("ignore", ".*(fork|Monkey-patching ssl)")

def client(**options):
    return kvorum.Client(sys.argv[1], timeout=30, **options)

def until(condition):
    deadline = time.monotonic() + 45
    while not condition():
        assert time.monotonic() < deadline
        threading.Event().wait(0.01)

def usage():
    gc.collect()
    return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))

def raises(kind, call):
    try:
        call()
    except kind as error:
        return repr(error)

def in_child(check):
    if not (child := os.fork()):
        signal.alarm(60)
        check()
        sys.exit()  # exits the parent's blocks, and runs finalizers
    assert os.waitpid(child, 0)[1] == 0

def concurrently(count, function):
    threads = [threading.Thread(target=function) for _ in range(count)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
"""
GEVENT = "import gevent.monkey; gevent.monkey.patch_all()\n"
EVENTLET = """
import contextlib, io
with contextlib.redirect_stderr(io.StringIO()):  # its own warnings
    import eventlet
    eventlet.monkey_patch()
"""


def check(code: str, *arguments: str, first: str = "") -> None:
    """Run `first` before any import and then `code`. Both must succeed without output."""
    program = first + PRELUDE + textwrap.dedent(code)
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        env=app_servers_environment() if "monkey" in program else None,
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert (done.returncode, done.stdout + done.stderr) == (0, ""), done.stderr


@pytest.mark.parametrize("first", ["", GEVENT], ids=["threads", "gevent"])
def test_module_level_objects_work_in_child_and_grandchild(cluster: Cluster, first: str) -> None:
    code = """
    import kvorum.limits
    kv = client(namespace="shop")
    storage = kvorum.limits.KvorumStorage(f"kvorum://{sys.argv[1]}", timeout=30)
    typed, lock, counter, jobs = kv.typed(kvorum.JSON), kv.lock("l"), kv.counter("c"), kv.queue("q")

    @lock
    @kv.semaphore("s", permits=2).permit()
    def work():
        number = counter.add(1)
        assert storage.incr("hits", 600) == number
        typed.run_transaction(lambda t: t.put("n", number), holding=lock)
        kv.run_transaction(lambda t: t.enqueue(jobs, "job"), holding=lock.fence)
        with jobs.take() as job:
            assert job.value == b"job"
        concurrently(3, lambda: until(lambda: "n" in view and view["n"].value == number))

    def child():
        work()
        in_child(work)
        work()
        kv.close()
        assert raises(kvorum.ClientClosed, work)

    with typed.view(key="n") as view:
        work()
        in_child(child)
        work()
    assert client().get("shop/n").text == "5"
    """
    check(code, cluster.endpoints, first=first)


def test_fork_during_calls_of_other_threads_loses_no_write(cluster: Cluster) -> None:
    code = """
    kv, stop, done = client(), threading.Event(), []
    lock = kv.lock("busy", ttl=60)

    def add():
        with lock:
            kv.put("n", str(int(kv.get("n").value) + 1), holding=lock)

    def repeat():
        while not stop.is_set():
            done.append(add())

    kv.put("n", "0")
    others = threading.Thread(target=concurrently, args=(3, repeat), daemon=True)
    others.start()
    for _ in range(5):
        until(lambda: lock.held)
        in_child(add)
    stop.set()
    others.join()
    assert int(kv.get("n").value) == len(done) + 5
    """
    check(code, cluster.endpoints)


def test_first_call_imports_no_module_that_a_fork_could_leave_locked(cluster: Cluster) -> None:
    code = """
    kv, before = client(), set(sys.modules)
    kv.put("k", "")
    assert set(sys.modules) == before, set(sys.modules) - before
    """
    port = cluster.endpoints.rpartition(":")[2]
    check(code, f"localhost:{port}")
    with DnsServer() as names:
        names.rows["nodes.kvorum.test", "A"] = ["127.0.0.1"]
        check(code, f"dns://{names.address}/nodes.kvorum.test:{port}")


def test_child_cannot_use_or_release_holds_of_parent(cluster: Cluster) -> None:
    code = """
    def child():
        assert lock.locked() and lock.lost.is_set() and not lock.held
        assert raises(kvorum.LockLost, lambda: kv.put("k", "child", holding=lock))
        assert raises(kvorum.KvorumError, lambda: kv.put("k", "child", lease=lease))
        assert raises(kvorum.ClientClosed, lambda: t.put("k", "child"))
        assert raises(kvorum.KvorumError, lambda: kv.run_transaction(lambda t: t.finish(job)))
        assert not lock.try_acquire()

    with client() as kv, kv.lock("kept", reentrant=True, ttl=60) as lock, kv.lease(ttl=60) as lease:
        kv.queue("kept").put("job")
        with kv.queue("kept", ttl=60).take() as job, kv.transaction() as t:
            t.put("k", "parent")
            in_child(child)
            assert kv.get("k") is None
            kv.put("other", "", holding=[lock, job], lease=lease)
    """
    check(code, cluster.endpoints)


def test_fork_without_hooks_is_detected(cluster: Cluster) -> None:
    code = """
    def child():
        kv.put("k", "child")
        until(lambda: "k" in view)
        assert asyncio.run(unused.get("k"))
        assert raises(kvorum.ClientClosed, lambda: asyncio.run(used.put("k", "")))
        os._exit(0)

    kv = client()
    used, unused = (kvorum.AsyncClient(sys.argv[1], timeout=30) for _ in range(2))
    asyncio.run(used.put("other", ""))
    with kv.view(key="k") as view:
        in_child(child)
    """
    check(
        code,
        cluster.endpoints,
        first="import os, asyncio, random; os.register_at_fork = lambda **hooks: None",
    )


def test_call_that_spans_a_fork_finishes_only_in_the_parent(cluster: Cluster) -> None:
    code = """
    def body(t):
        t.put("k", "")
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0

    try:
        client().run_transaction(body)
    except kvorum.ClientClosed as error:
        sys.exit("before a fork" not in str(error))
    assert client().get("k").version == 1
    """
    check(code, cluster.endpoints)


@pytest.mark.parametrize("first", [GEVENT, EVENTLET], ids=["gevent", "eventlet"])
def test_client_logs_while_a_greenlet_uses_the_log_handler(cluster: Cluster, first: str) -> None:
    code = """
    import logging
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.basicConfig(level="DEBUG", handlers=[handler])
    with client() as kv, handler.lock:
        kv.get("k")
    until(lambda: lines)
    logging.info("the handler is still usable")
    """
    check(code, cluster.endpoints, first=first)


@pytest.mark.parametrize("first", [GEVENT, EVENTLET], ids=["gevent", "eventlet"])
def test_client_warns_while_a_greenlet_uses_the_log_handler(cluster: Cluster, first: str) -> None:
    code = """
    import contextvars, logging, warnings
    signal.alarm(30)
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("py.warnings").addHandler(handler)
    logging.captureWarnings(True)
    kvorum._recipes.locks.acquisition.REPORT_SECONDS = 0
    with client() as kv:
        lock = kv.lock("warned")
        kv.break_lock("warned", contextvars.Context().run(lock.acquire))
        with handler.lock:
            assert not (lock.try_acquire() or lock.try_acquire())
        until(lambda: lines)
        assert "lost but not released" in lines[0]
        warnings.simplefilter("error", UserWarning)
        assert raises(UserWarning, lock.try_acquire)
    """
    check(code, cluster.endpoints, first=first)


@pytest.mark.parametrize("first", ["", GEVENT, EVENTLET], ids=["threads", "gevent", "eventlet"])
def test_log_handler_can_inspect_the_stack_and_fork(cluster: Cluster, first: str) -> None:
    code = """
    import logging, subprocess, sys
    import kvorum._io.logger
    kvorum._io.logger.FLUSH_SECONDS_MAX = 1000
    signal.alarm(30)
    frames = []
    def emit(record):
        if not frames:
            subprocess.run("true", preexec_fn=os.setsid)
            frames.append(sys._getframe(6))
    handler = logging.Handler()
    handler.emit = emit
    logging.basicConfig(level="INFO", handlers=[handler])
    with client() as kv:
        kv.get("k")
    until(lambda: frames)
    """
    check(code, cluster.endpoints, first=first)


def test_log_handler_under_gevent_can_start_a_thread(cluster: Cluster) -> None:
    code = """
    import logging
    sent = threading.Event()
    handler = logging.Handler()
    handler.emit = lambda record: threading.Timer(0.01, sent.set).start()
    logging.basicConfig(level="INFO", handlers=[handler])
    with client() as kv:
        kv.get("k")
    assert sent.wait(20)
    """
    check(code, cluster.endpoints, first=GEVENT)


def test_grpc_after_a_fork_or_under_gevent_fails_with_the_cause(cluster: Cluster) -> None:
    code = """
    def child():
        os._exit("gRPC" not in str(raises(kvorum.ClientClosed, lambda: kv.get("k"))))

    # The fork handlers of grpcio sometimes abort the child if a gRPC thread is busy.
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    os.environ["GRPC_VERBOSITY"] = "NONE"
    with client(transport="grpc") as kv:
        kv.get("k")
        in_child(child)
    """
    check(code, cluster.endpoints)
    code = f"""
    kv = client(transport="grpc")
    {GEVENT}
    assert "gevent" in str(raises(kvorum.InvalidRequest, lambda: client(transport="grpc")))
    assert "gevent" in str(raises(kvorum.Unavailable, lambda: kv.status(sys.argv[1])))
    """
    check(code, cluster.nodes[0].address)


def test_started_client_works_when_no_further_thread_can_start(cluster: Cluster) -> None:
    code = """
    sys.setswitchinterval(10)  # the thread does not run before the call waits
    kv = client()
    kv._thread._runner.start(print)
    threading.stack_size(1 << 60)
    kv.put("k", "")
    """
    check(code, cluster.endpoints.replace("127.0.0.1", "localhost"))


def test_uwsgi_master_that_uses_a_client_warns(cluster: Cluster) -> None:
    def output_of(use: str, *options: str) -> str:
        code = f"import kvorum, os; kvorum.Client({cluster.endpoints!r}).{use}; os._exit(0)"
        command = ["uwsgi", "--master", "--socket", "127.0.0.1:0", "--virtualenv", sys.prefix]
        return subprocess.check_output(
            [*command, *options, "--need-app", "--eval", code],
            env=app_servers_environment(),
            stdin=subprocess.DEVNULL,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60,
        )

    option = "--py-call-uwsgi-fork-hooks"
    assert option in output_of("endpoints()")
    assert option not in output_of("endpoints()", option)
    assert option not in output_of("lock('unused')")


@pytest.mark.parametrize(
    ("first", "later"),
    [(GEVENT, ""), ("", GEVENT), (EVENTLET, "")],
    ids=["gevent", "gevent after first use", "eventlet"],
)
def test_greenlets_share_a_client_and_own_their_locks(
    cluster: Cluster, first: str, later: str
) -> None:
    code = f"""
    kv = client()
    lock = kv.lock("green", reentrant=True, ttl=6)
    kv.put("n", "0")
    {later}

    @lock
    def add():
        kv.run_transaction(lambda t: t.put("other", ""), holding=lock.fence)
        kv.put("n", str(int(kv.get("n").value) + 1), holding=lock)

    def borrow():
        assert raises(kvorum.LockLost, lambda: lock.fence) and not lock.try_acquire()

    concurrently(1, lock.acquire)
    lock.release()
    assert not lock.locked()
    concurrently(20, add)
    assert asyncio._get_running_loop() is None
    with client() as second:
        assert second.get("n").text == "20"
    with lock:
        concurrently(1, borrow)
        previous = lock.remaining
        while 0 < (remaining := lock.remaining) <= previous:  # until it is renewed
            previous = remaining
            ctypes.CDLL(None).usleep(20_000)  # blocks all greenlets
    """
    check(code, cluster.endpoints.replace("127.0.0.1", "localhost"), first=first)


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and cc")
@pytest.mark.parametrize("last_call", ["put()", "atexit.register(put)"])
def test_exit_during_a_name_lookup_does_not_crash(tmp_path, monkeypatch, last_call) -> None:
    """The lookup's thread first runs after the interpreter has exited."""
    first = f"""
import atexit

def put():
    import kvorum

    global kv
    kv = kvorum.Client("localhost:1", timeout=0.05)
    try:
        kv.put("k", "v")
    except kvorum.Unavailable:
        pass

{last_call}
"""
    monkeypatch.setenv("PYTHONMALLOC", "debug")  # overwrites freed memory
    with preloading(Path(__file__).with_name("late_threads.c"), tmp_path):
        check("", first=first)


async def test_child_with_tls_and_dns_renews_its_own_token(tmp_path: Path) -> None:
    code = """
    os.environ["KVORUM_PASSWORD"] = sys.argv[3]
    kv = client(tls=sys.argv[2], user="team", namespace="team")
    del os.environ["KVORUM_PASSWORD"]

    def child():
        %s
        kv.increment("n")
        login = kv._local()._original._caller.environment.login
        first = login._token
        until(lambda: login._token != first)
        kv.increment("n")

    kv.increment("n")
    in_child(child)
    kv.increment("n")
    """
    async with guarded_cluster(tmp_path, 1, options=["--token-lifetime-ms", "8000"]) as cluster:
        with DnsServer() as names:
            names.rows["nodes.kvorum.test", "A"] = ["127.0.0.1"]
            port = cluster.endpoints.rpartition(":")[2]
            arguments = f"dns://{names.address}/nodes.kvorum.test:{port}", cluster.ca, PASSWORD
            app_servers_environment()  # a task must not raise the skip
            await asyncio.gather(
                *(
                    asyncio.to_thread(check, code % later, *arguments, first=first)
                    for first, later in (("", ""), (GEVENT, ""), ("", GEVENT))
                )
            )
        async with cluster.client() as root:
            assert await root.increment("team/n", 0) == 12


async def test_busy_client_keeps_its_connections_when_its_token_expires(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "kvorum")
    async with (
        guarded_cluster(tmp_path, 1, options=["--token-lifetime-ms", "12000"]) as cluster,
        cluster.client() as kv,
        kv.watch("k") as events,
    ):
        for second in range(14):
            await kv.put("k", str(second))
            assert (await anext(events)).value == b"%d" % second
            if second == 0:
                caplog.clear()
            await asyncio.sleep(1)
        assert "connected to" not in caplog.text


async def test_token_expiry_is_not_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def is_disconnected() -> bool:
        return "routine token renewal" in kv._caller.dispatcher.describe()

    caplog.set_level("INFO", "kvorum")
    async with (
        guarded_cluster(tmp_path, 1, options=["--token-lifetime-ms", "5000"]) as cluster,
        cluster.client() as kv,
    ):
        await kv.get("k")
        caplog.clear()
        await eventually(is_disconnected, "the first token has expired")
        await kv.get("k")
    assert "connected to" in caplog.text
    assert "the token has expired" not in caplog.text


@pytest.mark.parametrize("first", ["", GEVENT], ids=["threads", "gevent"])
def test_dropped_client_is_freed_with_a_warning(cluster: Cluster, first: str) -> None:
    code = """
    def request():
        kv = client()
        contextvars.ContextVar("request").set(kv)
        assert raises(kvorum.OutOfBounds, lambda: kv.increment("n", maximum=0))
        with kv.lock("dropped"), kv.view(key="k"):
            kv.run_transaction(lambda t: t.put("k", "") or kv)

    threading.Event().wait(0.01)  # creates gevent's hub
    before = usage()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        client().lock("unused")
        with client() as closed:
            closed.get("k")
        del closed
        for _ in range(3):
            contextvars.Context().run(request)
        until(lambda: usage() == before)
    assert [one.category for one in caught] == [ResourceWarning] * 3, list(map(str, caught))
    """
    check(code, cluster.endpoints, first=first)


def test_dropped_client_lives_while_it_holds_a_lock_or_is_in_use(cluster: Cluster) -> None:
    code = """
    warnings.filterwarnings("ignore", ".*garbage collected while held")
    before = usage()
    counter = client().counter("c")
    counter.add(1)
    with kvorum.unfenced():
        client().lock("forever", ttl=6).acquire()
    gc.collect()
    with client() as kv:
        (lease,) = kv.leases()
        assert not kv.lock("forever").acquire(timeout=1.5)
        kv.revoke_lease(lease.id)
    assert counter.add(1) == 2
    del counter
    until(lambda: usage() == before)
    """
    check(code, cluster.endpoints)


def test_first_call_without_file_descriptors_fails_and_the_next_works(cluster: Cluster) -> None:
    code = """
    from resource import RLIMIT_NOFILE, getrlimit, setrlimit
    limits = getrlimit(RLIMIT_NOFILE)
    setrlimit(RLIMIT_NOFILE, (3, limits[1]))
    kv = client()
    assert raises(OSError, lambda: kv.put("k", ""))
    setrlimit(RLIMIT_NOFILE, limits)
    assert kv.get("k") is None
    """
    check(code, cluster.endpoints)
