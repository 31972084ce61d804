"""The Kubernetes manifests: schema validation, and pods simulated as local processes.

The manifests are rendered by ``kubectl``. The simulated pods use the variables and names that the
manifests define.
"""

import base64
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped]
import pytest
import yaml

from tests.chaos.permission import need_namespaces
from tests.deploy.pods import environment_of
from tests.deploy.tools import DEPLOY, need, run

KUBERNETES = DEPLOY / "kubernetes"
OLDEST, NEWEST = "1.27", kubernetes_validate.latest_version()


@pytest.fixture(scope="module")
def resources() -> dict[tuple[str, str], Any]:
    """Return the rendered resources, keyed by kind and name."""
    need("kubectl")
    found = yaml.safe_load_all(run("kubectl", "kustomize", KUBERNETES))
    return {(one["kind"], one["metadata"]["name"]): one for one in found}


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_manifests_match_the_kubernetes_schema(
    resources: dict[tuple[str, str], Any], version: str
) -> None:
    assert len(resources) == 5
    for resource in resources.values():
        assert kubernetes_validate.validate(resource, version, strict=True)


def test_resources_refer_to_each_other_consistently(resources: dict[tuple[str, str], Any]) -> None:
    nodes = resources["StatefulSet", "kvorum"]["spec"]
    labels = nodes["template"]["metadata"]["labels"]
    headless = resources["Service", nodes["serviceName"]]["spec"]
    assert headless["clusterIP"] == "None"
    assert headless["publishNotReadyAddresses"]
    for kind, name, field in (
        ("Service", "kvorum", "selector"),
        ("Service", "kvorum-any", "selector"),
        ("PodDisruptionBudget", "kvorum", "selector"),
        ("NetworkPolicy", "kvorum", "podSelector"),
    ):
        selector = resources[kind, name]["spec"][field]
        assert selector.get("matchLabels", selector) == labels
    (container,) = nodes["template"]["spec"]["containers"]
    assert container["image"] == "kvorum:0.3"
    assert container["securityContext"]["readOnlyRootFilesystem"]
    mounted = {mount["mountPath"] for mount in container["volumeMounts"]}
    assert mounted == {"/var/lib/kvorum", "/tls", "/tmp"}, "kvorum-server verify needs /tmp"
    environment = environment_of(container, "kvorum-0")
    service, _, name = environment["KVORUM_DISCOVERY_SRV"].partition("._tcp.")
    assert (service, name) == (f"_{headless['ports'][0]['name']}", nodes["serviceName"])
    assert int(environment["KVORUM_DISCOVERY_NODES"]) == nodes["replicas"]


def write_secret(directory: Path) -> None:
    """Create certificates for four pods and unpack them into ``tls/``, as in a pod."""
    programs = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    made = subprocess.run(
        [KUBERNETES / "certificates.sh", "4"],
        cwd=directory,
        env=os.environ | {"PATH": programs},
        stdout=subprocess.PIPE,
        check=True,
    )
    secret = yaml.safe_load(made.stdout)
    assert (secret["kind"], secret["metadata"]["name"]) == ("Secret", "kvorum-tls")
    assert "ca.key" not in secret["data"]
    (directory / "tls").mkdir()
    for name, content in secret["data"].items():
        (directory / "tls" / name).write_bytes(base64.b64decode(content))


def test_pods_bootstrap_a_cluster_and_add_a_member(
    resources: dict[tuple[str, str], Any], tmp_path: Path
) -> None:
    """The pods run in a private network, with their own addresses and Kubernetes DNS names."""
    need_namespaces()
    (container,) = resources["StatefulSet", "kvorum"]["spec"]["template"]["spec"]["containers"]
    write_secret(tmp_path)
    text = yaml.safe_dump(container).replace("/tls/", f"{tmp_path}/tls/")
    (tmp_path / "container.yaml").write_text(text)
    alone = ["unshare", "--net", "--mount", "--propagation", "private"]
    done = subprocess.run(
        [*alone, sys.executable, "-m", "tests.deploy.pods", str(tmp_path)],
        cwd=DEPLOY.parent,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.stdout.splitlines()[-1:] == ["kvorum-0 kvorum-1 kvorum-2 kvorum-3"], done.stdout
