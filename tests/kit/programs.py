"""Third-party programs for tests. A test is skipped if a program that it requires is missing."""

import os
import shutil
import sys
from pathlib import Path

import pytest

INSTALLED_BY_CI = Path(__file__).resolve().parents[2] / "build" / "programs" / "bin"
"""The directory into which ``.ci/run`` installs programs from conda-forge."""

CONDA = "micromamba install -c conda-forge"
INSTALL_COMMANDS = {
    "cc": "apt-get install gcc",
    "coredns": f"{CONDA} coredns",
    "etcd": "apt-get install etcd-server",
    "etcdctl": "apt-get install etcd-client",
    "grpcurl": f"{CONDA} grpcurl",
    "kube-apiserver": f"{CONDA} kubernetes-server",
    "kube-controller-manager": f"{CONDA} kubernetes-server",
    "kube-scheduler": f"{CONDA} kubernetes-server",
    "kubeadm": f"{CONDA} kubernetes-node",
    "kubectl": f"{CONDA} kubernetes-client",
    "nginx": "apt-get install nginx-light",
    "traefik": f"{CONDA} traefik",
    "vault": f"{CONDA} vault",
    "weed": f"{CONDA} seaweedfs",
}


def find(program: str) -> str:
    """Return the path of `program`, or "" if it is not installed.

    The search order is ``build/programs/bin``, the virtual environment, ``PATH`` and ``/usr/sbin``.
    """
    directories = [str(INSTALLED_BY_CI), str(Path(sys.executable).parent), *os.get_exec_path()]
    directories.append("/usr/sbin")
    return shutil.which(program, path=os.pathsep.join(directories)) or ""


def missing(program: str) -> str:
    """Return a message with the installation command if `program` is not installed, else ""."""
    if find(program):
        return ""
    return f"{program} is not installed: {INSTALL_COMMANDS.get(program, 'see .ci/run')}"


def require(program: str) -> str:
    """Return the path of `program`, or skip the calling test if it is not installed."""
    if reason := missing(program):
        pytest.skip(reason)
    return find(program)


def app_servers_environment(*modules: Path) -> dict[str, str]:
    """Return an environment with `modules` and the packages of ``make app-servers``, or skip."""
    packages = INSTALLED_BY_CI.parents[1] / "app-servers"
    if not (packages / ".installed").exists():
        pytest.skip("Django, gevent and the application servers are missing: make app-servers")
    paths = [*map(str, modules), str(packages), os.environ.get("PYTHONPATH", "")]
    return os.environ | {
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        "PATH": os.pathsep.join([str(packages / "bin"), *os.get_exec_path()]),
    }
