"""Render the Kubernetes manifests and create the certificates that their pods mount."""

import base64
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped]
import yaml

from tests.deploy.pods import NAMESPACE
from tests.deploy.tools import DEPLOY, need, run
from tests.kit.cluster import UNREACHABLE

KUBERNETES = DEPLOY / "kubernetes"
OLDEST, NEWEST = "1.27", kubernetes_validate.latest_version()
PODS = ["kvorum-0", "kvorum-1", "kvorum-2", "kvorum-3"]


def render(directory: Path) -> dict[tuple[str, str], Any]:
    """Return the resources that Kustomize builds from `directory`, keyed by kind and name."""
    need("kubectl")
    found = yaml.safe_load_all(run("kubectl", "kustomize", directory))
    return {(one["kind"], one["metadata"]["name"]): one for one in found}


def make_secret(directory: Path, context_namespace: str, *arguments: str) -> Any:
    """Run ``certificates.sh`` without a Kubernetes cluster, and return the printed Secret."""
    need("kubectl")
    config = {
        "clusters": [{"name": "test", "cluster": {"server": f"http://{UNREACHABLE}"}}],
        "contexts": [
            {"name": "test", "context": {"cluster": "test", "namespace": context_namespace}}
        ],
        "current-context": "test",
    }
    (directory / "kubeconfig").write_text(yaml.safe_dump(config))
    programs = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    result = subprocess.run(
        [KUBERNETES / "certificates.sh", *arguments],
        cwd=directory,
        env=os.environ | {"PATH": programs, "KUBECONFIG": str(directory / "kubeconfig")},
        stdout=subprocess.PIPE,
        check=True,
    )
    return yaml.safe_load(result.stdout)


def write_secret(directory: Path, pods: int = 4) -> None:
    """Create certificates for `pods` pods and unpack them into ``tls/``, as in a pod."""
    secret = make_secret(directory, "other", str(pods), NAMESPACE)
    assert (secret["kind"], secret["metadata"]["name"]) == ("Secret", "kvorum-tls")
    assert "ca.key" not in secret["data"]
    (directory / "tls").mkdir()
    for name, content in secret["data"].items():
        (directory / "tls" / name).write_bytes(base64.b64decode(content))
