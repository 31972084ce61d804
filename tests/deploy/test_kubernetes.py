"""The Kubernetes manifests: schema validation, and pods simulated as local processes.

The manifests are rendered by ``kubectl``. The simulated pods use the variables and names that the
manifests define.
"""

import itertools
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from string import Template
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped]
import pytest
import yaml
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvorum_server.config.options import Config
from tests.chaos.permission import need_namespaces
from tests.deploy.manifests import (
    KUBERNETES,
    NEWEST,
    OLDEST,
    PODS,
    make_secret,
    render,
    write_secret,
)
from tests.deploy.pods import NAMESPACE, environment_of
from tests.deploy.tools import DEPLOY
from tests.kit.certificates import Authority

CSI_PREFIX = "csi.cert-manager.io/"
USAGES = {
    "server auth": ExtendedKeyUsageOID.SERVER_AUTH,
    "client auth": ExtendedKeyUsageOID.CLIENT_AUTH,
}


@pytest.fixture(scope="module")
def resources() -> dict[tuple[str, str], Any]:
    return render(KUBERNETES)


@pytest.fixture(scope="module")
def cert_manager() -> dict[tuple[str, str], Any]:
    return render(DEPLOY / "kubernetes-cert-manager")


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
    assert container["image"] == "kvorum:0.10"
    assert container["securityContext"]["readOnlyRootFilesystem"]
    mounted = {mount["mountPath"] for mount in container["volumeMounts"]}
    assert mounted == {"/var/lib/kvorum", "/tls", "/tmp"}, "kvorum-server verify needs /tmp"
    environment = environment_of(container, "kvorum-0")
    service, _, name = environment["KVORUM_DISCOVERY_SRV"].partition("._tcp.")
    assert (service, name) == (f"_{headless['ports'][0]['name']}", nodes["serviceName"])
    assert int(environment["KVORUM_DISCOVERY_NODES"]) == nodes["replicas"]


def test_renewal_uses_namespace_of_the_context_and_keeps_all_pods(tmp_path: Path) -> None:
    first = make_secret(tmp_path, "", "1")
    renewed = make_secret(tmp_path, NAMESPACE, "0")
    assert [one["metadata"]["namespace"] for one in (first, renewed)] == ["default", NAMESPACE]
    assert renewed["data"]["ca.pem"] == first["data"]["ca.pem"]
    assert renewed["data"]["kvorum-0.pem"] != first["data"]["kvorum-0.pem"]


def run_pods(pod: Any, directory: Path, volume_of: Callable[[str, str], Path]) -> None:
    """Assert that pods with the specification `pod` bootstrap a cluster and add a member.

    The pods run in a private network, with their own addresses and Kubernetes DNS names.
    `volume_of` returns the directory for the name of a pod and of a TLS volume.
    """
    need_namespaces()
    (container,) = pod["containers"]
    mounts = {one["mountPath"]: one["name"] for one in container["volumeMounts"]}
    for name in PODS:
        paths = {path: volume_of(name, one) for path, one in mounts.items() if "tls" in one}
        text = yaml.safe_dump(container)
        for path, local in paths.items():
            text = re.sub(f"(?<=[ =]){path}/", f"{local}/", text)
        (directory / f"{name}.yaml").write_text(text)
    unshare = ["unshare", "--net", "--mount", "--propagation", "private"]
    done = subprocess.run(
        [*unshare, sys.executable, "-m", "tests.deploy.pods", str(directory)],
        cwd=DEPLOY.parent,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.stdout.splitlines()[-1:] == [" ".join(PODS)], done.stdout


def test_pods_bootstrap_a_cluster_and_add_a_member(
    resources: dict[tuple[str, str], Any], tmp_path: Path
) -> None:
    write_secret(tmp_path)
    pod = resources["StatefulSet", "kvorum"]["spec"]["template"]["spec"]
    run_pods(pod, tmp_path, lambda _pod, volume: tmp_path / volume)


def write_csi_volume(authority: Authority, volume: Any, pod: str, directory: Path) -> None:
    """Write the files that cert-manager's CSI driver would put in `volume` for `pod`."""
    attributes = {
        name.removeprefix(CSI_PREFIX): Template(value).substitute(
            POD_NAME=pod, POD_NAMESPACE=NAMESPACE
        )
        for name, value in volume["csi"]["volumeAttributes"].items()
    }
    hosts = f"{attributes.get('dns-names', '')},{attributes.get('ip-sans', '')}".split(",")
    usages = [USAGES[one] for one in attributes["key-usages"].split(",") if one in USAGES]
    files = authority.issue("csi", attributes["common-name"], [*filter(None, hosts)], usages, 90)
    directory.mkdir(parents=True)
    for source, name in (
        (files.ca, "ca.crt"),
        (files.certificate, "tls.crt"),
        (files.key, "tls.key"),
    ):
        shutil.copy(source, directory / name)


@pytest.mark.rotated
def test_pods_run_with_certificates_of_the_cert_manager_overlay(
    cert_manager: dict[tuple[str, str], Any], tmp_path: Path
) -> None:
    pod = cert_manager["StatefulSet", "kvorum"]["spec"]["template"]["spec"]
    authority = Authority(tmp_path / "ca")
    for name, volume in itertools.product(PODS, pod["volumes"]):
        if "csi" in volume:
            write_csi_volume(authority, volume, name, tmp_path / "volumes" / name / volume["name"])
    run_pods(pod, tmp_path, lambda name, volume: tmp_path / "volumes" / name / volume)


def test_cert_manager_overlay_has_readable_volumes_and_a_complete_issuer(
    cert_manager: dict[tuple[str, str], Any],
) -> None:
    nodes = cert_manager["StatefulSet", "kvorum"]
    assert kubernetes_validate.validate(nodes, OLDEST, strict=True)
    pod = nodes["spec"]["template"]["spec"]
    volumes = [volume for volume in pod["volumes"] if volume["name"] != "tmp"]
    assert [sorted(volume) for volume in volumes] == [["csi", "name"]] * 2
    for volume in volumes:
        attributes = volume["csi"]["volumeAttributes"]
        assert attributes[f"{CSI_PREFIX}fs-group"] == str(pod["securityContext"]["runAsGroup"])
        issuer = cert_manager["Issuer", attributes[f"{CSI_PREFIX}issuer-name"]]["spec"]
        ca = cert_manager["Certificate", "kvorum-ca"]["spec"]
        assert (ca["isCA"], ca["secretName"]) == (True, issuer["ca"]["secretName"])
        assert "selfSigned" in cert_manager["Issuer", ca["issuerRef"]["name"]]["spec"]


def test_grace_period_covers_the_pre_stop_delay_and_the_shutdown(
    resources: dict[tuple[str, str], Any],
) -> None:
    pod = resources["StatefulSet", "kvorum"]["spec"]["template"]["spec"]
    program, seconds = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert program == "sleep"
    assert int(seconds) + Config().shutdown_grace_ms / 1000 < pod["terminationGracePeriodSeconds"]


@pytest.mark.parametrize("arguments", [["--help"], ["one", "two"]])
def test_upgrade_script_rejects_invalid_arguments(arguments: list[str]) -> None:
    command = ["/bin/sh", str(KUBERNETES / "upgrade.sh"), *arguments]
    done = subprocess.run(command, env={"PATH": ""}, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (2, "usage: upgrade.sh [NAMESPACE]\n")
