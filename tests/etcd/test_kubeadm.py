"""kubeadm's preflight check of an external etcd."""

import asyncio
import json
import subprocess

import pytest

from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from tests.kit.local_node import local_node
from tests.kit.programs import require


def preflight_errors(directory, address):
    """Return the errors of kubeadm's etcd checks. Its checks of this machine may fail too."""
    header = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    node = {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},  # only validated
        "nodeRegistration": {
            "name": "localhost",
            "criSocket": f"unix://{directory}/no-runtime",
            "imagePullPolicy": "Never",
        },
    }
    cluster = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": "v1.34.3",
        "etcd": {"external": {"endpoints": [f"http://{address}"]}},
    }
    config = directory / "kubeadm.yaml"
    config.write_text("\n---\n".join(json.dumps(header | one) for one in (node, cluster)))
    # Without a PATH, kubeadm finds no kubelet and no init system.
    done = subprocess.run(
        [
            require("kubeadm"),
            *("init", "phase", "preflight", "--dry-run", "--v=1", f"--config={config}"),
            "--ignore-preflight-errors=IsPrivilegedUser",
        ],
        env={"PATH": "", "HOME": str(directory), "KUBEADM_INIT_DRYRUN_DIR": str(directory)},
        capture_output=True,
        text=True,
        check=False,
    )
    output = done.stdout + done.stderr
    assert "validating the external etcd version" in output, output
    return [line for line in output.splitlines() if "ExternalEtcdVersion" in line]


async def test_preflight_check_accepts_the_default_version(tmp_path):
    async with local_node(tmp_path / "n1") as node:
        assert await asyncio.to_thread(preflight_errors, tmp_path, node.config.listen) == []


async def test_preflight_check_rejects_an_old_configured_version(tmp_path):
    async with local_node(tmp_path / "n1", etcd_api_version="3.5.13") as node:
        errors = await asyncio.to_thread(preflight_errors, tmp_path, node.config.listen)
    assert "3.5.13" in errors[0]


@pytest.mark.parametrize("version", ["", "3.6", "v3.6.5", "3.6.5-0"])
def test_version_that_clients_cannot_parse_is_rejected(version):
    with pytest.raises(ConfigError, match="three numbers"):
        Config(etcd_api_version=version)
