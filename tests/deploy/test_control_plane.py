"""The Kubernetes manifests and ``upgrade.sh`` against a real API server, controllers and scheduler.

The tests share one control plane. Each has its own namespace and machines.
"""

import asyncio
import contextlib
import itertools
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from http import HTTPStatus
from pathlib import Path

import pytest
import yaml

from tests.deploy.control_plane import (
    ControlPlane,
    Kubelet,
    add_machine,
    condition_of,
    control_plane,
    image_of,
)
from tests.deploy.tools import DEPLOY
from tests.kit.api_server import ApiClient, ApiError, Object
from tests.kit.cluster import eventually

pytestmark = pytest.mark.timeout(300)

KUBERNETES = DEPLOY / "kubernetes"
PODS = ["kvorum-0", "kvorum-1", "kvorum-2"]
OLD, NEW = "kvorum:old", "kvorum:new"
DONE = "all 3 pods are up to date and ready"
SCRIPT_SECONDS = 120
_numbers = itertools.count()


class Script:
    """A running ``upgrade.sh``."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.lines: list[str] = []

    async def until(self, text: str) -> None:
        """Read the output up to the next line that starts with `text`."""
        assert self._process.stdout is not None
        async with asyncio.timeout(SCRIPT_SECONDS):
            while line := (await self._process.stdout.readline()).decode():
                self.lines.append(line.rstrip())
                if line.startswith(text):
                    return
        raise AssertionError(f"upgrade.sh exited without printing {text!r}: {self.lines}")

    async def exits(self, text: str, code: int) -> None:
        """Assert that the script prints `text` and exits with `code`."""
        await self.until(text)
        assert await self._process.wait() == code, self.lines


class Installation:
    """One installation of kvorum's manifests, with its own Kubernetes namespace and machines."""

    def __init__(self, plane: ControlPlane, api: ApiClient, directory: Path) -> None:
        self.namespace = f"test-{next(_numbers)}"
        self.api = api
        self.kubelet = Kubelet(api, self.namespace)
        self._plane = plane
        self._directory = directory
        self._machines = itertools.count()

    async def add_machines(self, count: int) -> None:
        for number in itertools.islice(self._machines, count):
            await add_machine(self.api, f"{self.namespace}-machine-{number}", self.namespace)

    async def apply(self, image: str, **settings: object) -> None:
        """Apply an overlay with `image` and the StatefulSet's `settings`, and wait until the
        StatefulSet controller has acted on it.
        """
        # Without a storage provisioner, a pod with a volume claim cannot be scheduled.
        pod = {"nodeSelector": {"pool": self.namespace}, "volumes": [{"name": "data"}]}
        spec = {"template": {"spec": pod}, "volumeClaimTemplates": [], "minReadySeconds": 0}
        target = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "kvorum"}}
        overlay = {
            "resources": [os.path.relpath(KUBERNETES, self._directory)],
            "namespace": self.namespace,
            "images": [{"name": "kvorum", "newTag": image.partition(":")[2]}],
            "patches": [{"patch": yaml.safe_dump(target | {"spec": spec | settings})}],
        }
        (self._directory / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
        async with self.run("kubectl", "apply", "--kustomize", self._directory) as kubectl:
            await kubectl.exits("networkpolicy", 0)
        path = f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/kvorum"

        async def is_observed() -> bool:
            found = await self.api.call("GET", path)
            return bool(
                found["status"].get("observedGeneration") == found["metadata"]["generation"]
            )

        await eventually(is_observed, "the controller has processed the StatefulSet")

    async def start(self, **settings: object) -> None:
        """Run three ready pods with the image OLD."""
        await self.add_machines(3)
        await self.apply(OLD, **settings)
        await self.until_ready(*PODS)

    async def until_ready(self, *names: str) -> None:
        """Update the states of the pods, and wait until exactly the pods `names` are ready."""
        await self.kubelet.refresh()
        await self.kubelet.until(lambda: self.kubelet.ready() == [*names], f"{names} are ready")

    async def images(self) -> list[str]:
        """Return the images of the pods that are not terminating, in the order of their names."""
        pods = (await self.api.call("GET", self.kubelet.path))["items"]
        return [image_of(pod) for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    async def terminations(self, count: int) -> list[tuple[str, int]]:
        """Return the kubelet's record of terminations once it has at least `count` items."""
        found = self.kubelet.terminations
        await self.kubelet.until(lambda: len(found) >= count, f"{count} pods have terminated")
        return found

    async def budget(self) -> Object:
        return await self.api.call("GET", self.budget_path)

    @property
    def budget_path(self) -> str:
        return f"/apis/policy/v1/namespaces/{self.namespace}/poddisruptionbudgets/kvorum"

    async def evict(self, name: str) -> None:
        """Evict a pod as `kubectl drain` does."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        await self.api.call("POST", f"{self.kubelet.path}/{name}/eviction", eviction)

    def upgrade(self) -> contextlib.AbstractAsyncContextManager[Script]:
        return self.run(KUBERNETES / "upgrade.sh", self.namespace)

    @contextlib.asynccontextmanager
    async def run(self, *command: str | Path) -> AsyncIterator[Script]:
        process = await asyncio.create_subprocess_exec(
            *command,
            cwd=self._directory,
            env=self._plane.environment,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            yield Script(process)
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("plane")) as running:
        yield running


@pytest.fixture
async def kvorum(plane: ControlPlane, tmp_path: Path) -> AsyncIterator[Installation]:
    async with plane.server.client() as api:
        installation = Installation(plane, api, tmp_path)
        await api.call("POST", "/api/v1/namespaces", {"metadata": {"name": installation.namespace}})
        account = f"/api/v1/namespaces/{installation.namespace}/serviceaccounts/default"
        await eventually(lambda: api.is_ok(account), "the namespace accepts pods")
        async with installation.kubelet.running():
            yield installation


async def test_upgrade_with_one_pod_down_keeps_the_quorum(kvorum: Installation) -> None:
    """The machine of kvorum-0 is unreachable, so that pod can neither serve nor be replaced."""
    await kvorum.start()
    kvorum.kubelet.unreachable.add("kvorum-0")
    await kvorum.until_ready("kvorum-1", "kvorum-2")
    await kvorum.apply(NEW)
    assert await kvorum.images() == [OLD] * 3, "applying the manifests terminates no pod"
    async with kvorum.upgrade() as script:
        await script.until("waiting for pods that are not ready: kvorum-0")
        assert await kvorum.images() == [OLD] * 2
        kvorum.kubelet.unreachable.clear()
        await kvorum.kubelet.refresh()
        await script.exits(DONE, 0)
    assert await kvorum.images() == [NEW] * 3
    assert await kvorum.terminations(3) == [("kvorum-0", 2), ("kvorum-2", 2), ("kvorum-1", 2)]


@pytest.mark.rotated
async def test_upgrade_repairs_crashing_pod_first(kvorum: Installation) -> None:
    """A broken image stops the upgrade at the first pod. The next image repairs that pod."""
    await kvorum.start()
    kvorum.kubelet.crashing.add("kvorum:broken")
    await kvorum.apply("kvorum:broken")
    async with kvorum.upgrade() as script:
        await script.until("waiting for pods that are not ready: kvorum-2")

        async def is_replaced() -> bool:
            return await kvorum.images() == [OLD, OLD, "kvorum:broken"]

        await eventually(is_replaced, "kvorum-2 has the broken image")
        await kvorum.apply(NEW)
        await script.exits(DONE, 0)
    assert await kvorum.images() == [NEW] * 3
    order = ["kvorum-2", "kvorum-2", "kvorum-1", "kvorum-0"]
    assert await kvorum.terminations(4) == [(name, 2) for name in order]


@pytest.mark.rotated
async def test_upgrade_without_quorum_evicts_only_stopped_pods(kvorum: Installation) -> None:
    """The script must not evict running pods, even if the PodDisruptionBudget allows it.

    The budget allows it here because those pods are not ready.
    """
    await kvorum.start()
    kvorum.kubelet.crashing.add("kvorum-1")
    kvorum.kubelet.unready.update(PODS)
    await kvorum.until_ready()
    await kvorum.apply(NEW)
    async with kvorum.upgrade() as script:
        await script.until("waiting for pods that are not ready: kvorum-0 kvorum-1 kvorum-2")
    assert script.lines[:-1] == ["evicted kvorum-1"]
    assert await kvorum.terminations(1) == [("kvorum-1", 0)]


@pytest.mark.rotated
async def test_upgrade_waits_for_min_ready_seconds_and_the_budget(kvorum: Installation) -> None:
    await kvorum.start(minReadySeconds=3600)
    budget = {"selector": (await kvorum.budget())["spec"]["selector"], "maxUnavailable": 0}
    await kvorum.apply(NEW, minReadySeconds=3600)
    async with kvorum.upgrade() as script:
        await script.until("waiting until all pods have been ready for minReadySeconds")
    await kvorum.apply(NEW)
    await kvorum.api.call("DELETE", kvorum.budget_path)
    collection = kvorum.budget_path.removesuffix("/kvorum")
    await kvorum.api.call("POST", collection, {"metadata": {"name": "kvorum"}, "spec": budget})
    async with kvorum.upgrade() as script:
        await script.until("waiting until the disruption budget allows evicting kvorum-2")
    assert await kvorum.images() == [OLD] * 3


async def test_statefulset_of_previous_release_is_rejected_until_applied(
    kvorum: Installation,
) -> None:
    """``upgrade.sh`` rejects the RollingUpdate strategy, which release 0.2 used.

    Applying the current manifests changes the strategy, so that the script can run.
    """
    async with kvorum.upgrade() as script:
        await script.exits("upgrade.sh: cannot read the StatefulSet kvorum", 1)
    await kvorum.start(updateStrategy=None)
    async with kvorum.upgrade() as script:
        await script.exits("upgrade.sh: the StatefulSet kvorum has the update strategy Rolling", 1)
    await kvorum.apply(NEW)
    assert await kvorum.images() == [OLD] * 3
    async with kvorum.upgrade() as script:
        await script.until("evicted kvorum-2")


async def test_certificates_script_does_not_replace_the_ca_of_a_secret(
    kvorum: Installation,
) -> None:
    """The Secret exists, but its CA key is not in the working directory.

    The script must fail, because a new CA would lock out all clients.
    """
    secrets = f"/api/v1/namespaces/{kvorum.namespace}/secrets"
    await kvorum.api.call("POST", secrets, {"metadata": {"name": "kvorum-tls"}})
    async with kvorum.run(KUBERNETES / "certificates.sh", "3", kvorum.namespace) as script:
        await script.exits("certificates.sh: the Secret kvorum-tls exists", 1)
    assert len(script.lines) == 1, "the script prints no Secret"


async def test_certificates_script_renews_only_with_the_ca_of_the_secret(
    kvorum: Installation,
) -> None:
    """A run that cannot reach the API server creates a CA, which a retry must not install."""
    steps = """
        PATH=$2:$PATH
        "$0" 0 "$1" | kubectl apply --filename -
        "$0" 0 "$1" >/dev/null
        echo renewed
        mkdir other && cd other
        kvorum cert ca
        "$0" 0 "$1"
    """
    arguments = (KUBERNETES / "certificates.sh", kvorum.namespace, Path(sys.executable).parent)
    async with kvorum.run("sh", "-ec", steps, *arguments) as script:
        await script.until("renewed")
        await script.exits("certificates.sh: the Secret kvorum-tls exists", 1)


async def test_drain_evicts_unready_pods_but_keeps_the_last_quorum(kvorum: Installation) -> None:
    await kvorum.start()

    async def until_healthy(*names: str) -> None:
        async def is_counted() -> bool:
            return bool((await kvorum.budget())["status"]["currentHealthy"] == len(names))

        await kvorum.until_ready(*names)
        await eventually(is_counted, f"the budget counts {len(names)} healthy pods")

    await until_healthy(*PODS)
    kvorum.kubelet.crashing.add("kvorum-0")
    await until_healthy("kvorum-1", "kvorum-2")
    with pytest.raises(ApiError) as rejected:
        await kvorum.evict("kvorum-1")
    assert rejected.value.status == HTTPStatus.TOO_MANY_REQUESTS
    kvorum.kubelet.crashing.add("kvorum-1")
    await until_healthy("kvorum-2")
    await kvorum.evict("kvorum-1")
    assert await kvorum.terminations(1) == [("kvorum-1", 1)]


async def test_two_pods_never_share_a_machine(kvorum: Installation) -> None:
    await kvorum.add_machines(2)
    await kvorum.apply(OLD)
    pods = kvorum.kubelet.pods

    def machines() -> list[str]:
        return [pod["spec"]["nodeName"] for pod in pods.values() if "nodeName" in pod["spec"]]

    def rejected() -> list[Object]:
        conditions = (condition_of(pod, "PodScheduled") for pod in pods.values())
        return [one for one in conditions if "anti-affinity" in one.get("message", "")]

    def are_handled() -> bool:
        # The scheduler rejects two pods if it sees the pods before it sees the second machine.
        return len(machines()) >= 2 and len(machines() + rejected()) == 3

    await kvorum.kubelet.until(are_handled, "all pods were handled")
    assert len(set(machines())) == len(machines()) == 2
    await kvorum.add_machines(1)
    await kvorum.until_ready(*PODS)
    assert len(set(machines())) == 3
