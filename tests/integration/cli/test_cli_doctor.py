"""``kvorum doctor`` against healthy, degraded and unreachable clusters."""

import asyncio
from pathlib import Path

import pytest

from kvorum_cli.commands.doctor import SEVERITIES
from kvorum_cli.exits import Exit
from kvorum_cli.main import run
from tests.integration.support.archive import Site
from tests.kit.cluster import UNREACHABLE, running_cluster
from tests.kit.shell import Shell


def test_doctor_reports_a_missing_backup_until_one_is_saved(kvorum: Shell, tmp_path: Path) -> None:
    def problems() -> list[str]:
        found = kvorum.json("doctor", "--data", str(tmp_path), code=Exit.UNHEALTHY)["problems"]
        assert isinstance(found, list)
        severities = [SEVERITIES.index(problem["severity"]) for problem in found]
        assert severities == sorted(severities), "the most severe problem comes first"
        return [problem["text"] for problem in found]

    assert "no node has a record of a complete backup" in problems()
    kvorum("backup", "save", str(tmp_path / "all.kvb"))
    found = kvorum.json("doctor", "--data", str(tmp_path), code=None)["problems"]
    assert "backup" not in str(found).replace(str(tmp_path), "")  # a slow-disk warning has the path


async def test_a_cluster_without_a_quorum_is_critical(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    async with running_cluster(tmp_path) as cluster:
        for node in cluster.nodes[1:]:
            node.kill()
        kvorum = Shell(cluster.endpoints, capsysbinary)
        arguments = ("--timeout", "6", "doctor", "--data", str(tmp_path))
        found = await asyncio.to_thread(kvorum.json, *arguments, code=Exit.UNHEALTHY)
    problems = found["problems"]
    assert isinstance(problems, list)
    assert problems[0]["severity"] == "critical"
    assert "no quorum" in problems[0]["text"]


def test_doctor_reports_an_unreachable_cluster(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    kvorum = Shell(UNREACHABLE, capsysbinary)
    found = kvorum.json("doctor", "--data", str(tmp_path / "none yet"), code=Exit.UNHEALTHY)
    assert "no node answers" in str(found)


async def test_name_of_an_archive_is_escaped(tmp_path, capsysbinary):
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        site = Site(kv, tmp_path / "a\x1b[2J\nb")
        await site.write(await site.follower(), "0")
        site.files("bases")[0].write_bytes(b"corrupt")
        await site.write(await site.follower(), "1")
        outputs = []
        for arguments in (
            ("doctor", "--data", str(tmp_path)),
            ("backup", "inspect", str(site.root)),
            ("backup", "unfollow", "unknown"),
            ("backup", "unfollow", str(site.root)),
        ):
            await asyncio.to_thread(run, ["--endpoints", cluster.endpoints, *arguments])
            outputs.append(b"".join(capsysbinary.readouterr()).decode())
    for output in outputs:
        assert r"a\x1b[2J" in output
        assert "\x1b" not in output
    assert rf"""kvorum backup unfollow "$(printf '{tmp_path}/a\033[2J\012b')"'""" in outputs[0]
