"""kube-apiserver and kubectl on three kvorum nodes.

Most tests run on two installations, which the whole module shares. ``cached`` resembles production:
the watch cache is on, and the API server authenticates to kvorum with a client certificate.
``uncached`` uses plaintext and passes every list and watch to kvorum, so no cache hides a fault.
"""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum_cli.main import run
from kvorum_proto.net.tls import TlsFiles
from tests.etcd.etcdctl import Etcdctl
from tests.kit.api_server import ApiClient, ApiError, ApiServer, Object, config_map
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    NodeProcess,
    eventually,
    running_cluster,
)
from tests.kit.guarded import GuardedCluster
from tests.kit.programs import require

pytestmark = pytest.mark.timeout(240)

USER = "kube-apiserver-etcd-client"
"""The common name that kubeadm gives the API server's client certificate."""
WORKERS = 16
NO_CACHE = "--watch-cache=false"
_namespace_numbers = itertools.count()


@dataclass(frozen=True)
class Installation:
    """A kvorum cluster and the API server that uses it."""

    cluster: Cluster
    server: ApiServer
    store_tls: TlsFiles | None


@contextlib.contextmanager
def installed(cluster: Cluster, directory: Path, *options: str) -> Iterator[Installation]:
    program = require("kube-apiserver")
    with contextlib.ExitStack() as stack:
        for node in cluster.nodes:
            stack.callback(shutil.rmtree, node.data, ignore_errors=True)
        stack.callback(cluster.end)
        cluster.start()
        asyncio.run(cluster.ready())
        tls = asyncio.run(add_user(cluster)) if isinstance(cluster, GuardedCluster) else None
        options = ("--event-ttl=3s", *options)
        server = ApiServer(program, directory / "api", cluster.endpoints, options, tls)
        stack.enter_context(server.started())
        asyncio.run(server.ready())
        yield Installation(cluster, server, tls)


async def add_user(cluster: GuardedCluster) -> TlsFiles:
    """Create a user without a password for the API server, and return its certificate."""
    async with cluster.client() as kv:
        await kv.add_role("kubernetes")
        await kv.grant("kubernetes", everything=True, read=True, write=True)
        await kv.add_user(USER, roles=["kubernetes"])
    return cluster.authority.user(USER)


@pytest.fixture(scope="module")
def cached(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    directory = tmp_path_factory.mktemp("cached")
    with installed(GuardedCluster(directory), directory) as installation:
        yield installation


@pytest.fixture(scope="module")
def uncached(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    directory = tmp_path_factory.mktemp("uncached")
    with installed(Cluster(directory), directory, NO_CACHE) as installation:
        yield installation


@pytest.fixture(scope="module", params=["uncached", "cached"])
def installation(request: pytest.FixtureRequest) -> Installation:
    found: Installation = request.getfixturevalue(request.param)
    return found


@pytest.fixture
async def api(installation: Installation) -> AsyncIterator[ApiClient]:
    async with installation.server.client() as client:
        yield client


@pytest.fixture
async def namespace(api: ApiClient) -> str:
    """Create an empty namespace and return its name."""
    name = f"test-{next(_namespace_numbers)}"
    await api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    return name


@pytest.fixture
def config_maps(namespace: str) -> str:
    """Return the path of an empty collection of ConfigMaps."""
    return f"/api/v1/namespaces/{namespace}/configmaps"


class Kubectl:
    """Runs kubectl in one namespace, without the configuration and cache of the current user."""

    def __init__(self, server: ApiServer, namespace: str) -> None:
        self._command = [
            require("kubectl"),
            f"--server={server.url}",
            f"--certificate-authority={server.ca}",
            f"--token={server.token}",
            f"--namespace={namespace}",
        ]
        self._environment = {"HOME": str(server.directory), "PATH": os.environ["PATH"]}

    def __call__(self, *arguments: str, manifest: Object | None = None, status: int = 0) -> str:
        """Assert that kubectl exits with `status`, and return its output or its error."""
        done = subprocess.run(
            [*self._command, *arguments, *(["--filename=-"] if manifest else [])],
            input=json.dumps(manifest),
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stderr
        return (done.stderr if status else done.stdout).strip()


@pytest.fixture
def kubectl(installation: Installation, namespace: str) -> Kubectl:
    return Kubectl(installation.server, namespace)


def name_of(item: Object) -> str:
    return str(item["metadata"]["name"])


def version_of(item: Object) -> str:
    return str(item["metadata"]["resourceVersion"])


async def take(events: AsyncIterator[Object], count: int) -> list[Object]:
    async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
        return [await anext(events) for _ in range(count)]


async def create_all(api: ApiClient, path: str, items: list[Object]) -> None:
    remaining = iter(items)

    async def work() -> None:
        for item in remaining:
            await api.call("POST", path, item)

    await asyncio.gather(*(work() for _ in range(WORKERS)))


@pytest.mark.rotated(after=1)
def test_kubectl_creates_applies_patches_and_deletes(kubectl: Kubectl) -> None:
    assert kubectl("create", manifest=config_map("a", "created")) == "configmap/a created"
    assert "AlreadyExists" in kubectl("create", manifest=config_map("a"), status=1)
    assert kubectl("apply", manifest=config_map("a", "applied")) == "configmap/a configured"
    assert kubectl("apply", manifest=config_map("a", "applied")) == "configmap/a unchanged"
    kubectl("apply", "--server-side", manifest=config_map("b", "applied"))
    before = json.loads(kubectl("get", "configmap/a", "--output=json"))

    kubectl("patch", "configmap/a", '--patch={"data": {"more": "patched"}}')
    assert "Conflict" in kubectl("replace", manifest=before, status=1)
    after = json.loads(kubectl("get", "configmap/a", "--output=json"))
    assert after["data"] == {"value": "applied", "more": "patched"}
    assert int(version_of(after)) > int(version_of(before))

    kubectl("delete", "configmap/a")
    assert "NotFound" in kubectl("get", "configmap/a", status=1)
    assert kubectl("get", "configmaps", "--output=name") == "configmap/b"


def revert(installation: Installation, *arguments: str) -> int:
    options = ["--endpoints", installation.cluster.endpoints]
    if tls := installation.store_tls:
        options += ["--tls-ca", tls.ca, "--tls-certificate", tls.certificate, "--tls-key", tls.key]
    return run([*options, "revert", *arguments, "--yes"])


@pytest.mark.rotated
def test_config_map_deleted_with_kubectl_comes_back_after_revert(
    installation: Installation, kubectl: Kubectl, namespace: str
) -> None:
    kubectl("create", manifest=config_map("reverted", "precious"))
    before = datetime.now(UTC).isoformat()
    kubectl("delete", "configmap/reverted")
    key = f"/registry/configmaps/{namespace}/reverted"
    assert revert(installation, key, "--to", before) == 0
    assert kubectl("get", "configmap/reverted", "--output=jsonpath={.data.value}") == "precious"
    assert "configmap/reverted" in kubectl("get", "configmaps", "--output=name")
    kubectl("patch", "configmap/reverted", '--patch={"data": {"value": "writable"}}')


async def test_object_is_stored_in_kvorum_at_its_resource_version(
    installation: Installation, api: ApiClient, namespace: str, config_maps: str
) -> None:
    created = await api.call("POST", config_maps, config_map("a", "some content"))
    async with installation.cluster.client() as kv:
        item = await kv.get(f"/registry/configmaps/{namespace}/a")
    assert item is not None
    assert b"some content" in item.value
    assert item.mod_revision == int(version_of(created))


async def test_concurrent_updates_of_one_version_have_one_winner(
    api: ApiClient, config_maps: str
) -> None:
    current = await api.call("POST", config_maps, config_map("a"))
    for attempt in range(5):
        updates = [current | {"data": {"value": f"{attempt}/{n}"}} for n in range(WORKERS)]
        calls = (api.call("PUT", f"{config_maps}/a", update) for update in updates)
        results = await asyncio.gather(*calls, return_exceptions=True)
        statuses = [one.status for one in results if isinstance(one, ApiError)]
        assert statuses == [HTTPStatus.CONFLICT] * (WORKERS - 1)
        current = await api.call("GET", f"{config_maps}/a")
        assert current in results


@pytest.mark.rotated
async def test_paged_list_returns_thousands_of_objects_from_one_snapshot(
    api: ApiClient, config_maps: str, kubectl: Kubectl
) -> None:
    # A page of 1,100 objects exceeds both limits of kvorum's own pages: 1,000 keys and 1 MiB.
    count, limit = 2_500, 1_100
    names = [f"item-{number:04}" for number in range(count)]
    await create_all(api, config_maps, [config_map(name, "x" * 1_000) for name in names])
    printed = kubectl("get", "configmaps", "--output=name").splitlines()
    assert printed == [f"configmap/{name}" for name in names]

    pages = [await api.call("GET", config_maps, limit=limit)]
    await api.call("DELETE", f"{config_maps}/{names[-1]}")
    await api.call("POST", config_maps, config_map("later"))
    while token := pages[-1]["metadata"].get("continue"):
        pages.append(await api.call("GET", config_maps, limit=limit, **{"continue": token}))
    assert [name_of(item) for page in pages for item in page["items"]] == names
    remaining = [page["metadata"].get("remainingItemCount") for page in pages]
    assert remaining == [count - limit, count - 2 * limit, None]
    assert len({version_of(page) for page in pages}) == 1

    unpaged = await api.call("GET", config_maps)
    assert [name_of(item) for item in unpaged["items"]] == [*names[:-1], "later"]


async def test_watch_delivers_past_and_new_changes_in_order(
    api: ApiClient, config_maps: str
) -> None:
    start = version_of(await api.call("GET", config_maps))
    added = await api.call("POST", config_maps, config_map("a", "first"))
    async with api.watch(config_maps, start) as events:
        modified = await api.call("PUT", f"{config_maps}/a", config_map("a", "second"))
        await api.call("DELETE", f"{config_maps}/a")
        first, second, third = await take(events, 3)
    assert first == {"type": "ADDED", "object": added}
    assert second == {"type": "MODIFIED", "object": modified}
    assert (third["type"], third["object"]["data"]) == ("DELETED", {"value": "second"})
    assert int(version_of(third["object"])) > int(version_of(modified))


def test_custom_resource_is_served_and_deleted_with_its_definition(kubectl: Kubectl) -> None:
    schema = {"type": "object", "properties": {"size": {"type": "integer"}}}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.kvorum.test"},
        "spec": {
            "group": "kvorum.test",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [version],
        },
    }
    widget = {"apiVersion": "kvorum.test/v1", "kind": "Widget", "metadata": {"name": "a"}}

    def define() -> None:
        kubectl("create", manifest=definition)
        kubectl("wait", "--for=condition=Established", manifest=definition)

    define()
    kubectl("create", manifest=widget | {"size": 1})
    kubectl("patch", "widget/a", "--type=merge", '--patch={"size": 2}')
    assert kubectl("get", "widgets", "--output=jsonpath={.items[*].size}") == "2"
    kubectl("delete", manifest=definition)
    define()
    assert kubectl("get", "widgets", "--output=name") == ""


async def test_events_expire_with_their_lease(api: ApiClient, namespace: str) -> None:
    path, names = f"/api/v1/namespaces/{namespace}/events", ["a", "b", "c"]
    async with api.watch(path, version_of(await api.call("GET", path))) as events:
        for name in names:
            subject = {"kind": "ConfigMap", "namespace": namespace, "name": name}
            await api.call("POST", path, {"metadata": {"name": name}, "involvedObject": subject})
        seen = [(one["type"], name_of(one["object"])) for one in await take(events, 6)]
    assert sorted(seen) == [(kind, name) for kind in ("ADDED", "DELETED") for name in names]
    assert (await api.call("GET", path))["items"] == []


@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")
async def test_config_map_of_one_mebibyte_is_stored_updated_and_listed(
    api: ApiClient, config_maps: str
) -> None:
    size = 1 << 20
    with pytest.raises(ApiError, match="Too long"):
        await api.call("POST", config_maps, config_map("a", "x" * (size + 1)))
    await api.call("POST", config_maps, config_map("a", "x" * size))
    await api.call("POST", config_maps, config_map("b", "y" * size))
    await api.call("PUT", f"{config_maps}/a", config_map("a", "z" * size))
    values = [item["data"]["value"] for item in (await api.call("GET", config_maps))["items"]]
    assert [(len(value), set(value)) for value in values] == [(size, {"z"}), (size, {"y"})]
    await api.call("DELETE", f"{config_maps}/a")
    assert [name_of(item) for item in (await api.call("GET", config_maps))["items"]] == ["b"]


async def consistent_reads(api: ApiClient) -> dict[str, float]:
    """Return the API server's metric for successful consistent reads of Secrets.

    The result maps the metric's ``fallback`` label, "true" or "false", to the number of reads.
    """
    name = "apiserver_watch_cache_consistent_read_total"
    async with api.session.get("/metrics") as response:
        lines = [line for line in (await response.text()).splitlines() if line.startswith(name)]
    counts = {"true": 0.0, "false": 0.0}
    for family in text_string_to_metric_families("\n".join(lines)):
        for sample in family.samples:
            if (sample.labels["resource"], sample.labels["success"]) == ("secrets", "true"):
                counts[sample.labels["fallback"]] += sample.value
    return counts


async def test_consistent_lists_are_served_from_the_watch_cache(cached: Installation) -> None:
    lists, default = 10, "/api/v1/namespaces/default"
    async with cached.server.client() as api:
        before = await consistent_reads(api)
        for number in range(lists):
            await api.call("POST", f"{default}/secrets", {"metadata": {"name": f"s{number}"}})
            # The cache of Secrets can learn this revision only from a progress notification.
            other = await api.call("POST", f"{default}/configmaps", config_map(f"c{number}"))
            listed = await api.call("GET", f"{default}/secrets")
            assert len(listed["items"]) == number + 1
            assert int(version_of(listed)) >= int(version_of(other))
        after = await consistent_reads(api)
    assert after == {"true": before["true"], "false": before["false"] + lists}


async def stored_objects(api: ApiClient) -> dict[str, list[Object]]:
    """Return the objects of every listable resource, except those that change on their own."""
    groups = (await api.call("GET", "/apis"))["groups"]
    bases = ["/api/v1", *(f"/apis/{one['preferredVersion']['groupVersion']}" for one in groups)]
    return {
        path: (await api.call("GET", path))["items"]
        for base in bases
        for resource in (await api.call("GET", base))["resources"]
        if "watch" in resource["verbs"] and resource["name"] not in ("events", "leases")
        for path in [f"{base}/{resource['name']}"]
    }


@pytest.mark.rotated
async def test_cluster_restored_from_etcdctl_snapshot_has_all_objects(tmp_path: Path) -> None:
    def identities(objects: dict[str, list[Object]]) -> set[tuple[str, str]]:
        return {(path, one["metadata"]["uid"]) for path in objects for one in objects[path]}

    file, path = tmp_path / "snapshot.db", "/api/v1/namespaces/default/configmaps"
    program, restored = require("kube-apiserver"), Cluster(tmp_path / "restored", 1)
    async with running_cluster(tmp_path) as cluster:
        with ApiServer(program, tmp_path / "old", cluster.endpoints, [NO_CACHE]).started() as old:
            await old.ready()
            async with old.client() as api:
                await create_all(api, path, [config_map(f"c{n}", "x" * 20_000) for n in range(100)])
                before = await stored_objects(api)
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        assert "Snapshot saved" in await Etcdctl(follower.address).run(f"snapshot save {file}")

    (node,) = restored.nodes
    node.data.parent.mkdir(exist_ok=True)
    config = tmp_path / "kvorum.toml"
    config.write_text(f'name = "{node.name}"\ninitial_cluster = "{restored.initial}"\n')
    restore = ["backup", "restore", str(file), "--config", str(config), "--data", str(node.data)]
    assert run(["backup", "inspect", str(file)]) == run(restore) == 0
    with contextlib.ExitStack() as stack:
        stack.callback(restored.end)
        restored.start()
        await restored.ready()
        new = ApiServer(program, tmp_path / "new", restored.endpoints)
        stack.enter_context(new.started())
        await new.ready()
        async with new.client() as api:
            after = await stored_objects(api)
            await api.call("POST", path, config_map("later"))
    assert identities(before) <= identities(after)
    saved = [one for one in before["/api/v1/configmaps"] if "value" in one["data"]]
    assert len(saved) == 100
    assert all(one in after["/api/v1/configmaps"] for one in saved)


@pytest.mark.slow
@pytest.mark.rotated
async def test_api_server_with_200_mebibytes_of_secrets_is_ready_after_restart(
    tmp_path: Path,
) -> None:
    program, path = require("kube-apiserver"), "/api/v1/namespaces/default/secrets"
    names = [f"s{number:03}" for number in range(400)]
    data = {"value": base64.b64encode(os.urandom(512 << 10)).decode()}
    secrets = [{"metadata": {"name": name}, "data": data} for name in names]
    async with running_cluster(tmp_path, 1) as cluster:
        with ApiServer(program, tmp_path / "old", cluster.endpoints).started() as old:
            await old.ready()
            async with old.client() as api:
                await create_all(api, path, secrets)
        with ApiServer(program, tmp_path / "new", cluster.endpoints).started() as new:
            await new.ready()
            async with new.client() as api:
                api.session.headers["Accept"] = (
                    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
                )
                from_cache = await api.call("GET", path, resourceVersion=0)
    assert [name_of(item) for item in from_cache["items"]] == names


async def kill_as_leader(cluster: Cluster, node: NodeProcess) -> None:
    """Make `node` the leader, then kill it."""
    async with cluster.client() as kv:

        async def leads() -> bool:
            if await cluster.leader() is node:
                return True
            await kv.transfer_leadership(1, node.name)
            return False

        await eventually(leads, f"{node.name} is the leader")
    node.kill()


class Writers:
    """Create ConfigMaps continuously, and record the resource version of each acknowledged one."""

    def __init__(self, api: ApiClient, path: str) -> None:
        self._api, self._path = api, path
        self._numbers = itertools.count()
        self.acknowledged: dict[str, str] = {}
        self.is_stopped = False

    async def work(self) -> None:
        while not self.is_stopped:
            item = config_map(f"item-{next(self._numbers)}")
            try:
                created = await self._api.call("POST", self._path, item)
            except ApiError as error:
                # After a server error the object may or may not exist.
                if error.status < HTTPStatus.INTERNAL_SERVER_ERROR:
                    raise
            else:
                self.acknowledged[name_of(created)] = version_of(created)

    async def progress(self) -> None:
        """Wait until 50 more objects are acknowledged."""
        target = len(self.acknowledged) + 50

        async def is_reached() -> bool:
            return len(self.acknowledged) >= target

        await eventually(is_reached, "more objects are created")


@pytest.mark.rotated
async def test_killing_leaders_loses_no_object_and_no_watch_event(
    installation: Installation, api: ApiClient, config_maps: str
) -> None:
    cluster, writers = installation.cluster, Writers(api, config_maps)
    seen: list[tuple[str, str]] = []

    async def follow(version: str) -> None:
        async with api.watch(config_maps, version) as events:
            async for event in events:
                assert event["type"] == "ADDED", event
                seen.append((name_of(event["object"]), version_of(event["object"])))
                if name_of(event["object"]) == "last":
                    return
        pytest.fail("the API server ended the watch")

    async with asyncio.TaskGroup() as tasks:
        watcher = tasks.create_task(follow(version_of(await api.call("GET", config_maps))))
        workers = [tasks.create_task(writers.work()) for _ in range(4)]
        # The API server's watch is on one unknown node, so every node is killed once.
        for node in cluster.nodes:
            await writers.progress()
            await kill_as_leader(cluster, node)
            try:
                await writers.progress()
            finally:
                cluster.start()  # later tests share the cluster
            # Otherwise the next kill leaves no quorum, and ``hasleader`` ends the watch.
            await cluster.caught_up()
        writers.is_stopped = True
        await asyncio.gather(*workers)
        last = await api.call("POST", config_maps, config_map("last"))
        await asyncio.wait_for(watcher, WAIT_TIMEOUT_SECONDS)

    listed = await api.call(
        "GET", config_maps, resourceVersion=version_of(last), resourceVersionMatch="Exact"
    )
    stored = {name_of(item): version_of(item) for item in listed["items"]}
    assert writers.acknowledged.items() <= stored.items()
    assert seen == sorted(stored.items(), key=lambda pair: int(pair[1]))
    # With the watch cache, the list above did not read kvorum.
    prefix = f"/registry/configmaps/{last['metadata']['namespace']}/"
    async with cluster.client() as kv:
        in_kvorum = {
            item.key.decode().removeprefix(prefix): str(item.mod_revision)
            async for item in kv.scan(prefix=prefix, revision=int(version_of(last)))
        }
    assert in_kvorum == stored


async def compactions(cluster: Cluster) -> int:
    """Return the number of compactions that API servers have announced."""
    async with cluster.client() as kv:
        item = await kv.get("compact_rev_key")
    return item.version if item else 0


@contextlib.asynccontextmanager
async def deleted_then_reverted(installation: Installation, api: ApiClient) -> AsyncIterator[None]:
    """Empty a namespace, and restore it after the block while another namespace is written."""
    for name in ("lost", "busy"):
        await api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    busy, saved = "/api/v1/namespaces/busy/configmaps", {}
    await api.call("POST", busy, config_map("obsolete"))
    for kind, name in itertools.product(("configmaps", "secrets"), "abc"):
        path = f"/api/v1/namespaces/lost/{kind}"
        item = {"metadata": {"name": name}, "data": {"value": name * 4}}
        saved[f"{path}/{name}"] = await api.call("POST", path, item)
    before = datetime.now(UTC).isoformat()
    for path in (*saved, f"{busy}/obsolete"):
        await api.call("DELETE", path)
    yield
    arguments = f"--prefix /registry/ --match /registry/*/lost/* --only restore --to {before}"
    writers = Writers(api, busy)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(writers.work())
        await writers.progress()
        assert await asyncio.to_thread(revert, installation, *arguments.split()) == 0
        writers.is_stopped = True
    for path, old in saved.items():
        new = await api.call("GET", path)
        assert (new["data"], new["metadata"]["uid"]) == (old["data"], old["metadata"]["uid"])
    stored = {name_of(one): version_of(one) for one in (await api.call("GET", busy))["items"]}
    assert writers.acknowledged.items() <= stored.items()
    assert "obsolete" not in stored


@pytest.mark.rotated(after=1)
async def test_compaction_by_api_server_expires_resource_versions_but_not_undo(
    installation: Installation, api: ApiClient, config_maps: str, tmp_path: Path
) -> None:
    async with deleted_then_reverted(installation, api):
        await expire_resource_versions(installation, api, config_maps, tmp_path)


async def expire_resource_versions(
    installation: Installation, api: ApiClient, config_maps: str, tmp_path: Path
) -> None:
    start = version_of(await api.call("GET", config_maps))
    await create_all(api, config_maps, [config_map(name) for name in "abc"])
    page = await api.call("GET", config_maps, limit=1)
    cluster = installation.cluster
    announced = await compactions(cluster)

    async def is_compacted() -> bool:
        # The first round may only record a revision, and the last may still be running.
        return await compactions(cluster) >= announced + 4

    # Frequent compaction would disturb the other tests, so a second API server performs it.
    options = [NO_CACHE, "--etcd-compaction-interval=500ms"]
    program, tls = require("kube-apiserver"), installation.store_tls
    with ApiServer(program, tmp_path, cluster.endpoints, options, tls).started() as second:
        await second.ready()
        await eventually(is_compacted, "the API server has compacted twice")
        await cluster.caught_up()  # a lagging follower would still serve the watch below
        async with second.client() as client:
            for query in (
                {"continue": page["metadata"]["continue"]},
                {"resourceVersion": start, "resourceVersionMatch": "Exact"},
            ):
                with pytest.raises(ApiError, match="Expired") as raised:
                    await client.call("GET", config_maps, **query)
                assert raised.value.status == HTTPStatus.GONE
            async with client.watch(config_maps, start) as events:
                (event,) = await take(events, 1)
            assert (event["type"], event["object"]["code"]) == ("ERROR", HTTPStatus.GONE)

    # The first API server is unaffected.
    current = await api.call("GET", config_maps)
    assert [name_of(item) for item in current["items"]] == ["a", "b", "c"]
