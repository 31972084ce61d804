"""A real Kubernetes control plane that stores its data in kvorum, and a substitute for the kubelet.

No containers run. :class:`Kubelet` sets the states of pods as a test directs.
"""

import asyncio
import contextlib
import json
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path

from tests.kit.api_server import ApiClient, ApiError, ApiServer, Object
from tests.kit.cluster import Cluster, eventually, forking_nodes
from tests.kit.programs import require
from tests.kit.server_process import ServerProcess

CONTROLLERS = "statefulset,disruption,serviceaccount"


@dataclass(frozen=True)
class ControlPlane:
    """A running control plane. ``environment`` directs kubectl and scripts to its API server."""

    server: ApiServer
    environment: dict[str, str]


@contextlib.contextmanager
def control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Run an API server, a controller manager and a scheduler on loopback."""
    api_server, manager, scheduler, kubectl = map(
        require, ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
    )
    store = Cluster(directory, 1)
    with contextlib.ExitStack() as stack:
        stack.enter_context(forking_nodes())
        stack.callback(shutil.rmtree, store.nodes[0].data, ignore_errors=True)
        stack.callback(store.end)
        store.start()
        asyncio.run(store.ready())
        # No controller would remove the taint that this plugin puts on new machines.
        options = ["--disable-admission-plugins=TaintNodesByCondition"]
        server = ApiServer(api_server, directory / "api", store.endpoints, options)
        stack.enter_context(server.started())
        asyncio.run(server.ready())
        config = _write_kubeconfig(server)
        common = [f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"]
        for command in ([manager, *common, f"--controllers={CONTROLLERS}"], [scheduler, *common]):
            name = Path(command[0]).name
            stack.enter_context(ServerProcess(name, command, directory / f"{name}.log").started())
        path = os.pathsep.join([str(Path(kubectl).parent), os.environ["PATH"]])
        variables = {"KUBECONFIG": str(config), "KUBECACHEDIR": str(directory / "cache")}
        yield ControlPlane(server, variables | {"PATH": path, "HOME": str(directory)})


def _write_kubeconfig(server: ApiServer) -> Path:
    cluster = {"server": server.url, "certificate-authority": server.ca}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": server.token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path = server.directory / "kubeconfig"
    path.write_text(json.dumps(config))
    return path


async def add_machine(api: ApiClient, name: str, pool: str) -> None:
    """Register a machine with the label ``pool`` and enough capacity for all pods."""
    capacity = {"cpu": "64", "memory": "256Gi", "pods": "100"}
    machine = {
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "pool": pool}},
        "status": {"capacity": capacity, "allocatable": capacity},
    }
    await api.call("POST", "/api/v1/nodes", machine)


def condition_of(pod: Object, kind: str) -> Object:
    """Return the condition of type `kind` in the status of `pod`, or an empty dictionary."""
    return next((one for one in pod["status"].get("conditions", ()) if one["type"] == kind), {})


def is_ready(pod: Object) -> bool:
    """Return whether `pod` is ready and not terminating."""
    is_terminating = "deletionTimestamp" in pod["metadata"]
    return condition_of(pod, "Ready").get("status") == "True" and not is_terminating


def image_of(pod: Object) -> str:
    """Return the image of the only container of `pod`."""
    return str(pod["spec"]["containers"][0]["image"])


class Kubelet:
    """Starts and removes the scheduled pods of one namespace, and records their terminations.

    A pod becomes ready unless its name or image is in ``unready`` (it runs but fails its readiness
    probe) or in ``crashing``. A pod in ``unreachable`` is also not ready and never finishes
    terminating. Call :meth:`refresh` after changing these sets.
    """

    def __init__(self, api: ApiClient, namespace: str) -> None:
        self._api = api
        self.path = f"/api/v1/namespaces/{namespace}/pods"
        self.unready: set[str] = set()
        self.crashing: set[str] = set()
        self.unreachable: set[str] = set()
        self.pods: dict[str, Object] = {}
        self.terminations: list[tuple[str, int]] = []
        """The name of each terminated pod, and the number of ready pods that remained."""
        self._terminated: set[str] = set()
        self._writing = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Handle pods for the duration of the block. The namespace must have no pods yet."""
        version = (await self._api.call("GET", self.path))["metadata"]["resourceVersion"]
        async with self._api.watch(self.path, version) as events:
            task = asyncio.create_task(self._follow(events))
            try:
                yield
            finally:
                async with self._writing:  # a cancelled request would leak its socket
                    task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task

    async def refresh(self) -> None:
        """Update all pods after a change to ``unready``, ``crashing`` or ``unreachable``."""
        for pod in (await self._api.call("GET", self.path))["items"]:
            await self._sync(pod)

    async def until(self, condition: Callable[[], bool], description: str) -> None:
        """Wait until `condition` is true. `description` describes it in the timeout message."""

        async def is_true() -> bool:
            return condition()

        await eventually(is_true, description)

    def ready(self) -> list[str]:
        """Return the sorted names of the ready pods."""
        return sorted(name for name, pod in self.pods.items() if is_ready(pod))

    async def _follow(self, events: AsyncIterator[Object]) -> None:
        async for event in events:
            pod, is_gone = event["object"], event["type"] == "DELETED"
            name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
            self.pods[name] = pod
            if is_gone:
                del self.pods[name]
            if (is_gone or "deletionTimestamp" in pod["metadata"]) and uid not in self._terminated:
                self._terminated.add(uid)
                self.terminations.append((name, len(self.ready())))
            if not is_gone:
                async with self._writing:
                    await self._sync(pod)

    async def _sync(self, pod: Object) -> None:
        """Update or remove `pod`, and retry with its latest version if it has changed."""
        path = f"{self.path}/{pod['metadata']['name']}"
        try:
            try:
                await self._write(path, pod)
            except ApiError as error:
                if error.status != HTTPStatus.CONFLICT:
                    raise
                await self._sync(await self._api.call("GET", path))
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise

    async def _write(self, path: str, pod: Object) -> None:
        metadata = pod["metadata"]
        if "deletionTimestamp" in metadata:
            if metadata["name"] not in self.unreachable:
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
                await self._api.call("DELETE", path, options)
            return
        labels = {metadata["name"], image_of(pod)}
        ready = not labels & (self.unready | self.crashing | self.unreachable)
        state: Object = {"waiting" if labels & self.crashing else "running": {}}
        container = {"name": "kvorum", "ready": ready, "state": state}
        current = pod["status"].get("containerStatuses", [{}])[0]
        if "nodeName" in pod["spec"] and not container.items() <= current.items():
            now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": now}]
            status = {"phase": "Running", "conditions": conditions}
            status = pod["status"] | status | {"containerStatuses": [container]}
            await self._api.call("PUT", f"{path}/status", pod | {"status": status})
