"""``kvorum mirror`` between real etcd and kvorum clusters."""

import asyncio
import json
import re
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvorum import TLS
from kvorum_cli.exits import Exit
from kvorum_cli.mirror.etcd_store import range_of
from kvorum_proto import etcd_pb2 as etcd
from tests.kit.certificates import Authority
from tests.kit.cluster import (
    UNREACHABLE,
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    eventually,
    run_program,
    running_cluster,
)
from tests.kit.docs import ROOT, run, steps
from tests.kit.etcd_server import CHANNEL_OPTIONS, member_commands, running_etcd
from tests.kit.etcd_stub import EtcdStub
from tests.kit.fork_server import KVORUM as FORKED_KVORUM
from tests.kit.programs import require
from tests.kit.shell import KVORUM

ETCD_REQUEST_BYTES_MAX = 3 << 19


class Server:
    """Reads and writes through etcd's API. ``endpoints`` is the argument for the mirror."""

    def __init__(self, address: str, endpoints: str = "") -> None:
        self.url = f"http://{address}"
        self.endpoints = endpoints or self.url
        # By default, channels share connections, including one to an earlier server at `address`.
        options = (*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1))
        self.channel = grpc.insecure_channel(address, options)
        self.stub = EtcdStub(self.channel)

    def put(self, key: bytes, value: bytes = b"x", lease: int = 0) -> int:
        request = etcd.PutRequest(key=key, value=value, lease=lease)
        return self.stub.Put(request, wait_for_ready=True).header.revision

    def put_many(self, keys: list[bytes], value: bytes = b"x") -> None:
        for start in range(0, len(keys), 128):
            puts = [etcd.PutRequest(key=key, value=value) for key in keys[start : start + 128]]
            self.stub.Txn(etcd.TxnRequest(success=[etcd.RequestOp(request_put=p) for p in puts]))

    def delete(self, prefix: bytes) -> int:
        key, end = range_of(prefix)
        request = etcd.DeleteRangeRequest(key=key, range_end=end)
        return self.stub.DeleteRange(request).header.revision

    def grant(self, ttl: int, lease: int = 0) -> int:
        return self.stub.LeaseGrant(etcd.LeaseGrantRequest(TTL=ttl, ID=lease)).ID

    def items(self) -> dict[bytes, etcd.KeyValue]:
        found = self.stub.Range(etcd.RangeRequest(key=b"\0", range_end=b"\0")).kvs
        return {item.key: item for item in found if not item.key.startswith(b"kvorum-mirror/")}

    def contents(self) -> dict[bytes, tuple[bytes, int]]:
        return {key: (item.value, item.lease) for key, item in self.items().items()}


@pytest.fixture(scope="module")
def etcd_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    require("etcd")
    with running_etcd(tmp_path_factory.mktemp("etcd")) as address:
        yield address


@pytest.fixture
def real(etcd_address: str) -> Iterator[Server]:
    """An empty etcd."""
    server = Server(etcd_address)
    server.delete(b"")
    yield server
    server.channel.close()


@pytest.fixture
def ours(cluster: Cluster) -> Iterator[Server]:
    """An empty kvorum cluster, which the mirror reaches with kvorum's own protocol."""
    server = Server(cluster.nodes[0].address, cluster.endpoints)
    yield server
    server.channel.close()


@pytest.fixture(params=["etcd to kvorum", "kvorum to etcd"])
def sides(request: pytest.FixtureRequest, real: Server, ours: Server) -> tuple[Server, Server]:
    """A source and a destination."""
    return (real, ours) if request.param == "etcd to kvorum" else (ours, real)


def check_mirror(source: Any, destination: Any, *options: str, code: int = 0) -> str:
    """Run the command to its end and check its exit code. Return its output and its errors."""
    endpoints = [getattr(side, "endpoints", side) for side in (source, destination)]
    done = run_program(FORKED_KVORUM, "mirror", *endpoints, *options)
    assert done.returncode == code, done.stdout + done.stderr
    assert done.stderr.count("\n") == (code != 0), done.stderr
    return done.stdout + done.stderr


class MirrorProcess:
    """A mirror that runs in the background and prints JSON."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    async def until(self, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """Return the next progress report that satisfies `condition`."""
        assert self.process.stdout is not None
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            async for line in self.process.stdout:
                if condition(report := json.loads(line)):
                    return report
        raise AssertionError(f"the mirror has exited: {await self.ended()}")

    async def following(self) -> None:
        await self.until(lambda report: report["state"] == "following")

    async def ended(self) -> tuple[int | None, str]:
        """Wait for the process to exit, and return its exit code and its standard error."""
        _, errors = await asyncio.wait_for(self.process.communicate(), WAIT_TIMEOUT_SECONDS)
        return self.process.returncode, errors.decode()


@asynccontextmanager
async def following(source: Any, destination: Any, *options: str) -> AsyncIterator[MirrorProcess]:
    """Run a mirror during the block, and then kill it with SIGKILL."""
    endpoints = [getattr(side, "endpoints", side) for side in (source, destination)]
    command = [*KVORUM, "mirror", *endpoints, "-o", "json", *options]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        yield MirrorProcess(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def until(condition: Callable[[], object], description: str) -> None:
    async def holds() -> bool:
        return bool(condition())

    await eventually(holds, description)


async def until_equal(source: Server, destination: Server) -> None:
    await until(lambda: source.contents() == destination.contents(), "both sides are equal")


def numbered(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{number:05}".encode() for number in range(count)]


async def test_mirror_copies_and_follows_a_prefix(sides: tuple[Server, Server]) -> None:
    source, destination = sides
    source.put_many([*numbered("a/old/", 300), b"a/\xff\x00", b"a/skip/1", b"b"])
    source.put(b"a/empty", b"")
    destination.put_many([b"a/skip/own", b"other"])
    options = ("--prefix", "a/", "--exclude", "a/skip/")
    async with following(source, destination, *options) as mirror:
        await mirror.following()
        source.delete(b"a/old/")  # one revision that exceeds a txn
        source.put_many(numbered("a/txn/", 100))
        for value in range(50):
            source.put(b"a/hot", b"%d" % value)
        source.put(b"a/skip/2")
        await until(lambda: destination.contents().get(b"a/hot") == (b"49", 0), "the last put")
        source.put(b"unrelated")
        for _ in range(3):
            report = await mirror.until(lambda report: report["lag_revisions"] == 0)
        assert (report["compared"], report["deleted"], report["lag_seconds"]) == (302, 300, 0)
        mirror.process.terminate()
        assert await mirror.ended() == (0, "")
    copied = destination.items()
    atomic = numbered("a/txn/", 100)
    assert set(copied) == {*atomic, b"a/\xff\x00", b"a/empty", b"a/hot", b"a/skip/own", b"other"}
    assert len({copied[key].mod_revision for key in atomic}) == 1
    assert check_mirror(source, destination, *options, "--verify") == "equal: 103 keys\n"


def test_verify_reports_each_kind_of_difference(real: Server, ours: Server) -> None:
    real.put_many([b"equal", b"lease", b"missing", b"value"])
    ours.put_many([b"equal", b"extra\n"])
    ours.put(b"lease", lease=ours.grant(60))
    ours.put(b"value", b"")
    output = check_mirror(real, ours, "--verify", code=Exit.CONFLICT)
    assert output.startswith("extra\textra\\n\nlease\tlease\nmissing\tmissing\nvalue\tvalue\n")
    assert "4 of 5 keys differ" in output
    output = check_mirror(real, ours.url, "--verify", "-o", "json", code=Exit.CONFLICT)
    report = json.loads(output.splitlines()[0])
    assert report.pop("examples")[0] == {"key": "extra\n", "difference": "extra"}
    assert report == dict.fromkeys(["equal", "missing", "extra", "value", "lease"], 1)


@pytest.mark.rotated(after=1)
async def test_killed_mirror_resumes_during_copy_and_after_compaction(
    sides: tuple[Server, Server],
) -> None:
    source, destination = sides
    keys = numbered("k", 6000)
    source.put_many(keys)
    first = etcd.RangeRequest(key=keys[0])
    async with following(source, destination):
        await until(lambda: destination.stub.Range(first).count, "the copy has started")
    revision = destination.stub.Range(first).kvs[0].mod_revision
    source.delete(b"k0001")
    source.stub.Compact(etcd.CompactionRequest(revision=source.put(b"k00020", b"changed")))
    assert "done: 5990 keys" in check_mirror(source, destination, "--once")
    assert destination.contents() == source.contents()
    assert destination.stub.Range(first).kvs[0].mod_revision == revision


@pytest.mark.rotated
async def test_running_mirror_recovers_from_compaction(real: Server, ours: Server) -> None:
    real.put_many([b"deleted", b"kept"])
    async with following(real, ours, "--timeout", "30") as mirror:
        await mirror.following()
        mirror.process.send_signal(signal.SIGSTOP)
        for number in range(400):  # more than the connection and etcd's watch stream can buffer
            real.put(b"large", b"%d" % number * 50_000)
        real.delete(b"deleted")
        real.put(b"large")
        real.stub.Compact(etcd.CompactionRequest(revision=real.put(b"new"), physical=True))
        mirror.process.send_signal(signal.SIGCONT)
        await until_equal(real, ours)
        mirror.process.terminate()
        code, errors = await mirror.ended()
    assert (code, "compacted past revision" in errors) == (0, True), errors


@pytest.mark.rotated(after=1)
async def test_leases_live_as_long_as_in_the_source(sides: tuple[Server, Server]) -> None:
    source, destination = sides
    lease, long = source.grant(3), source.grant(600)

    async def keep_alive() -> None:
        while True:
            list(source.stub.LeaseKeepAlive(iter([etcd.LeaseKeepAliveRequest(ID=lease)])))
            await asyncio.sleep(0.2)

    holder = asyncio.create_task(keep_alive())
    source.put(b"short", lease=lease)
    source.put(b"long", lease=long)
    async with following(source, destination) as mirror:
        await mirror.following()
        copied = destination.items()[b"short"]
        destination.put(b"kvorum-mirror/clock", lease=destination.grant(4))
        clock = etcd.RangeRequest(key=b"kvorum-mirror/clock")
        await until(lambda: not destination.stub.Range(clock).count, "more than a TTL has passed")
        assert destination.items()[b"short"] == copied
        destination.stub.LeaseRevoke(etcd.LeaseRevokeRequest(ID=lease))  # as if it had expired
        await until_equal(source, destination)
    await until(lambda: b"short" not in destination.items(), "the copy expires without a mirror")
    holder.cancel()
    assert destination.contents() == {b"long": (b"x", long)}
    assert destination.stub.LeaseTimeToLive(etcd.LeaseTimeToLiveRequest(ID=long)).grantedTTL == 600


async def test_expired_copy_of_the_lowest_lease_id_is_restored(real: Server, ours: Server) -> None:
    real.put(b"leased", lease=(lease := real.grant(600, -(2**63))))
    async with following(real, ours) as mirror:
        await mirror.following()
        ours.stub.LeaseRevoke(etcd.LeaseRevokeRequest(ID=1))  # as if it had expired
        real.put(b"leased", b"new", lease)
        real.put(b"later")
        await until(lambda: b"later" in ours.items(), "both writes are copied")
        assert ours.contents().get(b"leased") == (b"new", 1)


def test_negative_and_colliding_lease_ids(real: Server, ours: Server) -> None:
    real.put(b"a/negative", lease=real.grant(60, -5))
    check_mirror(real, ours, "--prefix", "a/", "--once")
    assert ours.contents() == {b"a/negative": (b"x", 2**63 - 5)}
    check_mirror(real, ours, "--prefix", "a/", "--verify")
    real.put(b"a/colliding", lease=real.grant(60, 77))
    ours.put(b"unrelated", lease=ours.grant(60, 77))
    error = check_mirror(real, ours, "--prefix", "a/", "--once", code=Exit.CONFLICT)
    assert "cannot copy lease 77" in error


def test_foreign_keys_are_only_replaced_with_overwrite(sides: tuple[Server, Server]) -> None:
    source, destination = sides
    source.put(b"a")
    destination.put(b"foreign")
    error = check_mirror(source, destination, code=Exit.CONFLICT)
    assert "'foreign', which this mirror did not write" in error
    assert destination.contents() == {b"foreign": (b"x", 0)}
    check_mirror(source, destination, "--once", "--exclude", "foreign")
    check_mirror(source, destination, "--once", code=Exit.CONFLICT)
    assert "1 deleted" in check_mirror(source, destination, "--once", "--overwrite")
    destination.put(b"a", b"written after the cutover")
    check_mirror(source, destination, "--once", code=Exit.CONFLICT)
    assert destination.contents() == {b"a": (b"written after the cutover", 0)}


@pytest.mark.parametrize("change", [Server.put, Server.delete])
async def test_foreign_write_stops_mirror(real: Server, ours: Server, change: Any) -> None:
    real.put_many([b"a", b"b"])
    async with following(real, ours) as mirror:
        await mirror.following()
        change(ours, b"a")
        real.put(b"b")
        code, errors = await mirror.ended()
    assert (code, "another client changed the key 'a'" in errors) == (Exit.CONFLICT, True), errors
    check_mirror(real, ours, "--once", code=Exit.CONFLICT)


async def test_second_mirror_takes_over(real: Server, ours: Server) -> None:
    async with following(real, ours) as first:
        await first.following()
        async with following(real, ours.url) as second:
            code, errors = await first.ended()
            assert (code, "another mirror has taken over" in errors) == (Exit.LOST, True), errors
            await second.following()
            real.put(b"a")
            await until_equal(real, ours)


def test_emptied_source_does_not_empty_destination(tmp_path: Path, ours: Server) -> None:
    ((address, command),) = member_commands(tmp_path, 1).items()
    for directory, code in (("first", 0), ("second", Exit.CONFLICT)):
        source = Server(address)  # an old channel may still use its connection to the first etcd
        with ExitStack() as stack, source.channel:  # the same options give the same cluster id
            start_etcd(stack, [*command, "--data-dir", str(tmp_path / directory)])
            source.stub.Range(etcd.RangeRequest(key=b"a"), wait_for_ready=True)
            if code == 0:
                source.put(b"a")
            output = check_mirror(source, ours, "--once", code=code)
    assert "probably emptied or restored" in output
    assert set(ours.items()) == {b"a"}


@pytest.mark.rotated
async def test_values_at_the_size_limit(sides: tuple[Server, Server]) -> None:
    source, destination = sides
    large = bytes(ETCD_REQUEST_BYTES_MAX - 60)  # fits into a put, but not into a txn
    source.put(b"1", large)
    async with following(source.url, destination.url) as mirror:
        await mirror.following()
        source.put(b"2", large)
        source.put(b"3")
        await until_equal(source, destination)
        assert mirror.process.returncode is None
    assert "0 written" in check_mirror(source, destination, "--once")


async def test_destination_with_low_limits(tmp_path: Path, real: Server) -> None:
    real.put_many([*numbered("k", 100), b"\x00reserved"])
    real.put(b"large", bytes(3000))
    options = ("--transaction-operations-max", "8", "--value-bytes-max", "2000")
    async with running_cluster(tmp_path, 1, options=options) as small:
        for key in (r"\x00", "large"):
            exclude = ("--exclude", r"\x00") * (key == "large")
            error = check_mirror(real, small, "--overwrite", *exclude, code=Exit.REFUSED)
            assert f"cannot copy the key '{key}" in error
        exclude = ("--exclude", r"\x00", "--exclude", "large")
        check_mirror(real, small, "--once", "--overwrite", *exclude)
        assert check_mirror(real, small, "--verify", *exclude) == "equal: 100 keys\n"


async def test_several_partitions_on_either_side(
    tmp_path: Path, real: Server, ours: Server
) -> None:
    real.put_many(numbered("k", 200))
    real.put(b"leased", lease=real.grant(600))
    async with running_cluster(tmp_path, 1, options=("--partitions", "4")) as wide:
        error = check_mirror(real, f"http://{wide.endpoints}", code=Exit.REFUSED)
        assert "--etcd-tag" in error
        async with following(real, wide, "--overwrite") as inward:
            await inward.following()
            async with following(wide, ours) as outward:
                await outward.following()
                real.delete(b"k000")
                real.put_many(numbered("new", 200))
                await until_equal(real, ours)
                await outward.until(lambda report: report["lag_revisions"] == 0)
        assert "done: 301 keys, 0 written" in check_mirror(real, wide, "--once")


def start_etcd(stack: ExitStack, command: list[str]) -> subprocess.Popen[bytes]:
    require("etcd")
    process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
    stack.callback(process.kill)
    return process


@pytest.mark.rotated
async def test_failover_on_both_sides(tmp_path: Path) -> None:
    members = member_commands(tmp_path, 3)
    urls = ",".join(f"http://{address}" for address in (UNREACHABLE, *members))
    with ExitStack() as stack:
        processes = [start_etcd(stack, command) for command in members.values()]
        source = Server(list(members)[-1], urls)
        stack.enter_context(source.channel)
        async with running_cluster(tmp_path) as nodes:
            leader = await nodes.leader()
            survivor = next(node for node in nodes.nodes if node is not leader)
            destination = Server(survivor.address, nodes.endpoints)
            stack.enter_context(destination.channel)
            destination.delete(b"")
            source.put(b"before")
            async with following(source, destination) as mirror:
                await mirror.following()
                source.put_many(numbered("k", 1000))
                processes[0].kill()
                leader.kill()
                await until(lambda: try_put(source, b"after"), "etcd has a leader")
                await nodes.leader()
                await until_equal(source, destination)


def try_put(server: Server, key: bytes) -> bool:
    try:
        return bool(server.stub.Put(etcd.PutRequest(key=key), timeout=1))
    except grpc.RpcError:
        return False


async def test_tls_and_users_differ_between_sides(tmp_path: Path) -> None:
    theirs, own = Authority(tmp_path / "etcd-ca", "etcd CA"), Authority(tmp_path / "kvorum-ca")
    served, node, admin = theirs.node("e0"), own.node("n1"), own.user("admin")
    (password := tmp_path / "password").write_text("etcd's secret\n")
    (wrong := tmp_path / "wrong").write_text("another secret\n")
    ((address, command),) = member_commands(tmp_path, 1).items()
    url = f"https://{address}"
    command = [word.replace(f"http://{address}", url) for word in command]
    etcdctl = [require("etcdctl"), "--endpoints", url, "--cacert", theirs.ca, "--dial-timeout=30s"]
    tls = ("--tls-ca", own.ca, "--tls-certificate", node.certificate, "--tls-key", node.key)
    async with running_cluster(tmp_path, 1, options=tls, ready=False) as nodes:
        with ExitStack() as stack:
            start_etcd(
                stack, [*command, "--cert-file", served.certificate, "--key-file", served.key]
            )
            for arguments in (
                ["put", "a/key", "value"],
                ["user", "add", "root:unused"],
                ["user", "add", "reader:etcd's secret"],
                ["role", "add", "reader"],
                ["role", "grant-permission", "reader", "read", "a/", "--prefix"],
                ["user", "grant-role", "reader", "reader"],
                ["auth", "enable"],
            ):
                subprocess.run([*etcdctl, *arguments], check=True, capture_output=True)
            options = ["--prefix", "a/", "--destination-tls-ca", own.ca]
            options += ["--destination-tls-certificate", admin.certificate]
            options += ["--destination-tls-key", admin.key, "--source-tls-ca"]
            error = check_mirror(url, nodes, *options, own.ca, "--timeout=1", code=Exit.UNAVAILABLE)
            assert "signed by an unknown CA" in error
            options.append(theirs.ca)
            assert "--source-user" in check_mirror(url, nodes, *options, code=Exit.REFUSED)
            options += ["--source-user", "reader", "--source-password-file"]
            error = check_mirror(url, nodes, *options, str(wrong), code=Exit.REFUSED)
            assert "authentication failed" in error
            options.append(str(password))
            async with following(url, nodes, *options) as mirror:
                await mirror.following()
                subprocess.run([*etcdctl, "--user=root:unused", "put", "a/new", "1"], check=True)
                await mirror.until(lambda report: report["written"] == 2)
            assert check_mirror(url, nodes, *options, "--verify") == "equal: 2 keys\n"


def test_same_cluster_is_rejected(real: Server, ours: Server) -> None:
    for source, destination in ((real, real), (ours, ours.url)):
        assert "the same cluster" in check_mirror(source, destination, code=Exit.USAGE)


def test_wrong_endpoints_name_the_side_and_the_remedy(real: Server, ours: Server) -> None:
    for source, destination, phrase in (
        (f"http://{UNREACHABLE}", ours, f"the source is unavailable ({UNREACHABLE}"),
        (real, UNREACHABLE, "the destination is unavailable"),
        (real.url.removeprefix("http://"), ours, "give its address as http://"),
        (real.url.replace("http", "https"), ours, "http:// or https://"),
    ):
        assert phrase in check_mirror(source, destination, "--timeout=0.5", code=Exit.UNAVAILABLE)


def test_migration_guide_matches_the_commands(real: Server, ours: Server, tmp_path: Path) -> None:
    require("etcdctl")
    real.put_many([b"/config/color", b"/config/size"])
    page = (ROOT / "docs/guide/from-etcd.md").read_text()
    text = "".join(re.findall(r"<!-- migration:[^>]*-->\n```console\n(.*?)```", page, re.DOTALL))
    text = text.replace("http://127.0.0.1:2379", real.url).replace(
        "http://127.0.0.1:7400", ours.url
    )
    commands, outputs = zip(*steps(text), strict=True)
    script = "\n".join(["set -e; trap 'kill $(jobs -p) 2>/dev/null' EXIT", *commands])
    shown = run(["bash", "-c", script], ours.endpoints, tmp_path)
    pattern = re.escape("".join(outputs)).replace(re.escape("...\n"), ".*")
    assert re.fullmatch(pattern, shown, re.DOTALL), shown


@pytest.mark.parametrize("scheme", ["", "https://"])
@pytest.mark.rotated
async def test_documented_permissions_suffice(tmp_path: Path, real: Server, scheme: str) -> None:
    authority = Authority(tmp_path / "ca")
    node, admin = authority.node("n1"), authority.user("admin")
    (password := tmp_path / "password").write_text("correct horse")
    real.put(b"a/leased", lease=real.grant(600))
    tls = ("--tls-ca", node.ca, "--tls-certificate", node.certificate, "--tls-key", node.key)
    options = (*tls, "--tls-client-certificates", "optional")
    async with running_cluster(tmp_path, 1, options=options, ready=False) as nodes:
        nodes.client_tls = TLS(admin.ca, admin.certificate, admin.key)
        login = ("--tls-ca", admin.ca, "--tls-certificate", admin.certificate)
        async with nodes.client() as kv:
            await kv.add_role("mirror")
            for prefix in ("a/", "kvorum-mirror/"):
                await kv.grant("mirror", prefix=prefix, read=True, write=True)
            if not scheme:
                await kv.grant("mirror", capabilities=["status"])
            await kv.add_user("mirror", password=password.read_text(), roles=["mirror"])
        enable = ("--endpoints", nodes.endpoints, "auth", "enable", "--admin", "admin")
        assert run_program(FORKED_KVORUM, *enable, *login, "--tls-key", admin.key).returncode == 0
        given = {"tls-ca": node.ca, "user": "mirror", "password-file": password}
        inward, outward = (
            ["--prefix=a/", "--once", *(f"--{side}-{name}={one}" for name, one in given.items())]
            for side in ("destination", "source")
        )
        secured = scheme + nodes.endpoints
        assert "done: 1 keys, 1 written" in check_mirror(real, secured, *inward)
        assert "done: 1 keys, 0 written" in check_mirror(real, secured, *inward)
        check_mirror(real, secured, *inward, "--prefix=b/", code=Exit.REFUSED)
        real.delete(b"")
        assert "done: 1 keys, 1 written" in check_mirror(secured, real, *outward)
