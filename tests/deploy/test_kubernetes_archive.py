"""The Deployment for continuous backup, and the Jobs that restore its archive."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped]
import pytest
import yaml

from tests.chaos.permission import need_namespaces
from tests.deploy.manifests import KUBERNETES, NEWEST, OLDEST, render, write_secret
from tests.deploy.tools import DEPLOY, run

ARCHIVE = DEPLOY / "kubernetes-archive"


@pytest.fixture(scope="module")
def resources() -> dict[tuple[str, str], Any]:
    return render(KUBERNETES) | render(ARCHIVE)


def printed(*options: str, pods: int = 5) -> list[Any]:
    script = run(ARCHIVE / "restore.sh", str(pods), "kvorum:test", *options)
    return list(yaml.safe_load_all(script))


def pod_of(workload: Any) -> Any:
    return workload["spec"]["template"]["spec"]


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_manifests_match_the_kubernetes_schema(version: str) -> None:
    for resource in (*render(ARCHIVE).values(), *printed(pods=2)):
        assert kubernetes_validate.validate(resource, version, strict=True)


def test_deployment_has_the_image_and_restrictions_of_a_node_but_its_own_label(
    resources: dict[tuple[str, str], Any],
) -> None:
    deployment = resources["Deployment", "kvorum-archive"]
    labels = deployment["spec"]["template"]["metadata"]["labels"]
    policy = resources["NetworkPolicy", "kvorum-archive"]["spec"]
    assert policy["podSelector"] == deployment["spec"]["selector"] == {"matchLabels": labels}
    assert not resources["Service", "kvorum"]["spec"]["selector"].items() <= labels.items()
    (follower,) = pod_of(deployment)["containers"]
    (node,) = pod_of(resources["StatefulSet", "kvorum"])["containers"]
    assert follower["image"] == node["image"]
    assert follower["securityContext"] == node["securityContext"]


def test_restore_script_passes_options_unchanged() -> None:
    options = ["--to", "2027-01-05 14:30:00", "--limit", "ann's, #2"]
    assert pod_of(printed(*options)[0])["containers"][0]["args"][-4:] == options


@pytest.mark.parametrize("options", ["--source ab12/run-3", "--source=ab12/run-3"])
def test_restore_script_appends_the_source_to_the_archive(options: str) -> None:
    (container,) = pod_of(printed(*options.split())[0])["containers"]
    assert 'restore "${ARCHIVE%/}/ab12/run-3" ' in container["command"][2]
    assert "ab12" not in str(container["args"])


@pytest.mark.parametrize(
    "arguments",
    ["", "3", "0 image", "x image", "3 --to 12:00", "3 image --source", "3 image --source=$x"]
    + [
        f"3 image {option}"
        for option in ("--dry-run", "--help", "--version", "--data=x", "--name=x")
    ],
)
def test_restore_script_with_invalid_arguments_prints_no_job(arguments: str) -> None:
    command = [str(ARCHIVE / "restore.sh"), *arguments.split()]
    done = subprocess.run(command, capture_output=True, check=False)
    assert (bool(done.returncode), bool(done.stderr), done.stdout) == (True, True, b"")


def test_service_selects_only_the_first_job_of_its_own_restore() -> None:
    *jobs, service, policy = printed()
    labels = [job["spec"]["template"]["metadata"]["labels"] for job in (*jobs, printed()[0])]

    def selected(selector: dict[str, str]) -> list[int]:
        return [index for index, one in enumerate(labels) if selector.items() <= one.items()]

    assert selected(service["spec"]["selector"]) == [0]
    (rule,) = policy["spec"]["ingress"]
    assert selected(rule["from"][0]["podSelector"]["matchLabels"]) == [0, 1, 2, 3, 4]
    assert [bool(pod_of(job)["containers"][0]["envFrom"]) for job in jobs] == [True] + [False] * 4


def write_container(workload: Any, file: Path, **volumes: Path) -> None:
    """Write the container of `workload`, with local paths for `volumes`."""
    (container,) = pod_of(workload)["containers"]
    text = yaml.safe_dump(container)
    for mount in container["volumeMounts"]:
        if local := volumes.get(mount["name"]):
            local.mkdir(exist_ok=True)
            text = re.sub(rf"(?<=[ =]){mount['mountPath']}\b", str(local), text)
    file.write_text(text)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_jobs_restore_the_archive_of_the_deployment(
    resources: dict[tuple[str, str], Any], tmp_path: Path
) -> None:
    need_namespaces()
    write_secret(tmp_path, pods=5)
    run(sys.executable, "-m", "kvorum", "cert", "client", "backup", cwd=tmp_path)
    tls, staging = tmp_path / "archive-tls", tmp_path / "staging"
    deployment, nodes = (
        resources["Deployment", "kvorum-archive"],
        resources["StatefulSet", "kvorum"],
    )
    write_container(deployment, tmp_path / "follow.yaml", tls=tls, staging=staging)
    manual = (DEPLOY.parent / "docs/operate/kubernetes.md").read_text()
    for key, source in re.findall(r"--from-file (\S+)=(\S+)", manual):
        shutil.copy(tmp_path / source, tls / key)
    for label, options in {"early": ["--to", "1h ago"], "latest": []}.items():
        *jobs, service, _ = printed(*options)
        (tmp_path / f"{label}.service").write_text(service["metadata"]["name"])
        for job in jobs:
            name = job["metadata"]["name"].removeprefix("restore-")
            write_container(nodes, tmp_path / f"{name}.yaml", tls=tmp_path / "tls")
            data = tmp_path / pod_of(job)["volumes"][0]["persistentVolumeClaim"]["claimName"]
            scratch = tmp_path / f"staging-{name}"
            write_container(job, tmp_path / f"{label}-{name}.yaml", data=data, staging=scratch)
    unshare = ["unshare", "--net", "--mount", "--propagation", "private", sys.executable]
    output = run(*unshare, "-m", "tests.deploy.archive_pods", tmp_path, cwd=DEPLOY.parent)
    assert output.splitlines()[-1] == "saved", output
