"""Tests for `risks_of`, which lists warnings about a cluster that is still healthy."""

import inspect
from dataclasses import replace

import pytest

from kvorum import (
    Activity,
    ArchiveStatus,
    AsyncClient,
    ClusterStatus,
    NodeStatus,
    Problem,
    problems_of,
)
from kvorum._cluster.risks import BACKUP_DAYS_MAX, DAY_SECONDS, risks_of
from tests.unit.client.status_setup import group, node

NOW = 1_000_000_000.0


def healthy(identity: int, **fields: object) -> NodeStatus:
    groups = (group(0, "leader"), replace(group(1, "leader"), backup_at=NOW - DAY_SECONDS))
    status = replace(
        node(identity), groups=groups, election_timeout_ms=500, open_files=40,
        open_files_max=65_536, compiled=True, wall_time=NOW,
    )  # fmt: skip
    return replace(status, **fields)  # type: ignore[arg-type]


def messages_of(*nodes: NodeStatus) -> list[str]:
    found = risks_of(ClusterStatus(nodes, ()), NOW)
    assert all(problem.remedy for problem in found)
    return [f"{problem.severity}: {problem.text}" for problem in found]


def test_healthy_nodes_have_no_risks() -> None:
    assert messages_of(healthy(1), healthy(2)) == []


def test_slow_disk_file_limit_and_clock_steps_are_reported() -> None:
    activity = (Activity(1.0, 5.0, 1, 0, 1.0, 1.0, slow_sync_ms=80.0),)
    found = messages_of(healthy(1, activity=activity, open_files_max=1024, clock_steps=2))
    assert found == [
        "warning: the disk of n1 took 80 ms to make writes durable; after 500 ms of silence a "
        "leader is replaced",
        "warning: n1 may have only 1,024 files and connections open",
        "note: the clock of n1 was set 2 times while it ran",
    ]
    assert messages_of(healthy(1, open_files=900, open_files_max=1000))[0].startswith(
        "critical: n1 has 900"
    )


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("is_exposed", [False, True])
def test_interpreted_core_is_noted_only_beyond_loopback(compiled: bool, is_exposed: bool) -> None:
    found = messages_of(healthy(1, compiled=compiled, listens_beyond_loopback=is_exposed))
    note = "note: the core of n1 is interpreted and uses more CPU time"
    assert (note in found) == (is_exposed and not compiled)


def test_election_timeout_beyond_the_default_lock_ttl_is_noted() -> None:
    ttl_ms = 1000 * inspect.signature(AsyncClient.lock).parameters["ttl"].default
    assert messages_of(healthy(1, election_timeout_ms=ttl_ms - 1)) == []
    (note,) = messages_of(healthy(1, election_timeout_ms=ttl_ms))
    assert note.startswith("note: the election timeout of n1 is at least 10 s")


def test_nearly_used_and_differing_storage_quotas_are_reported() -> None:
    assert messages_of(healthy(1, storage_quota_bytes=1000, storage_used_bytes=800)) == []
    nearly_full = healthy(1, storage_quota_bytes=1000, storage_used_bytes=810)
    used, differing = messages_of(nearly_full, healthy(2, storage_used_bytes=5000))
    assert used.startswith("warning: n1 uses 81% of its storage quota of 1,000 bytes")
    assert differing.endswith("storage_quota_bytes differs: n1 has 1,000, n2 has 0")
    assert messages_of(replace(nearly_full, storage_quota_exceeded=True)) == [], "that is an alarm"


def test_expiring_certificates_are_reported() -> None:
    days = {"certificate_ends": NOW + 31 * DAY_SECONDS, "ca_ends": NOW + 3000 * DAY_SECONDS}
    assert messages_of(healthy(1, **days)) == []
    days["certificate_ends"] -= 11 * DAY_SECONDS
    assert messages_of(healthy(1, **days)) == ["warning: the certificate of n1 expires in 20 days"]
    days["ca_ends"] = NOW - 1
    assert messages_of(healthy(1, **days))[1] == (
        "critical: the CA of n1 has expired: clients and peers that verify it cannot connect"
    )


def test_24_hour_certificate_is_reported_only_when_renewal_is_overdue() -> None:
    def with_hours_left(hours: int) -> list[str]:
        expires_at = NOW + hours * 3600
        return messages_of(
            healthy(1, certificate_begins=expires_at - DAY_SECONDS, certificate_ends=expires_at)
        )

    assert with_hours_left(24) == with_hours_left(7) == []
    assert with_hours_left(5) == ["warning: the certificate of n1 expires in 5 hours"]
    assert with_hours_left(-1)[0].startswith("critical: the certificate of n1 has expired")


def test_plaintext_is_reported_only_with_tls_or_auth() -> None:
    tls = {"certificate_ends": NOW + 90 * DAY_SECONDS}
    assert messages_of(healthy(1, accepts_plaintext=True)) == []
    assert messages_of(healthy(1, **tls), healthy(2, accepts_plaintext=True, **tls)) == [
        "warning: n2 accepts plaintext connections, which need no certificate"
    ]
    (found,) = messages_of(healthy(1, accepts_plaintext=True, auth_enabled=True))
    assert found.startswith("critical: auth is enabled, but n1 has no TLS")


def test_single_administrator_is_reported_once_when_auth_is_enabled() -> None:
    def risks_with(**fields: object) -> list[str]:
        fields["certificate_ends"] = NOW + 90 * DAY_SECONDS
        return messages_of(healthy(1, **fields), healthy(2, **fields))

    assert risks_with(administrators=1) == risks_with(administrators=2, auth_enabled=True) == []
    (found,) = risks_with(administrators=1, auth_enabled=True)
    assert found.startswith("note: the cluster has a single administrator")


def test_clock_skew_is_reported() -> None:
    assert messages_of(healthy(1), healthy(2, wall_time=NOW + 60)) == [
        "warning: the clocks of n1 and n2 are 60 s apart"
    ]


def test_backup_age_is_that_of_oldest_partition_backup() -> None:
    never_backed_up = replace(group(2, "leader"), backup_at=0.0)
    old = replace(group(2, "leader"), backup_at=NOW - (BACKUP_DAYS_MAX + 2) * DAY_SECONDS)
    fresh = healthy(1).groups
    assert messages_of(healthy(1, groups=(*fresh, never_backed_up))) == [
        "warning: no node has a record of a complete backup"
    ]
    assert messages_of(healthy(1, groups=(*fresh, old))) == [
        "warning: the last complete backup is 9 days old"
    ]
    assert (
        messages_of(
            healthy(1, groups=(*fresh, old)), healthy(2, groups=(replace(old, backup_at=NOW),))
        )
        == []
    )


def test_backup_age_with_unreachable_node_is_known() -> None:
    def severities(status: NodeStatus) -> list[str]:
        cluster = ClusterStatus((status,), (("n2:7400", "connection refused"),))
        return [problem.severity for problem in risks_of(cluster, NOW)]

    never_backed_up = (group(1, "leader"),)
    assert severities(healthy(1)) == []
    assert severities(healthy(1, groups=never_backed_up)) == ["warning"]


def test_different_etcd_tags_are_reported_unless_the_release_has_none() -> None:
    assert messages_of(healthy(1, etcd_tag="a"), healthy(2, etcd_tag="a"), healthy(3)) == []
    (found,) = messages_of(healthy(1, etcd_tag="a"), healthy(2, etcd_tag=""))
    assert "n1 has 'a', n2 has ''" in found


def test_archive_replaces_the_warning_about_backup_age() -> None:
    groups = (group(0, "leader"), group(1, "leader"))
    (risk,) = risks_of(ClusterStatus((healthy(1, groups=groups),), ()), NOW)
    assert "backup follow" in risk.remedy
    assert messages_of(healthy(1, groups=groups, archives=(ArchiveStatus("", 0.0, 10),))) == []


def test_archive_lag_in_newest_catalog_is_a_problem_well_beyond_the_interval() -> None:
    def is_reported(lag: float | None, interval: float) -> bool:
        groups = (replace(group(0, "follower"), applied=0),)
        stale = healthy(1, groups=groups, archives=(ArchiveStatus("", 1e6, 10),))
        archives = () if lag is None else (ArchiveStatus("", lag, interval),)
        newest = healthy(2, archives=archives)
        found = problems_of(ClusterStatus((stale, newest), ()))
        return any("backup unfollow" in problem.remedy for problem in found)

    assert is_reported(91, 10)
    assert not is_reported(90, 10)
    assert not is_reported(4000, 3600)
    assert not is_reported(None, 0)


def test_short_undo_reach_of_a_leader_is_reported_with_the_needed_budget() -> None:
    def risks(role: str, hours: float) -> tuple[Problem, ...]:
        partition = replace(
            group(1, role),
            backup_at=NOW,
            history_bytes=512 << 20,
            undo_budget_bytes=512 << 20,
            undo_age_seconds=7 * 86_400,
            undo_reach_seconds=hours * 3600,
        )
        return risks_of(ClusterStatus((healthy(1, groups=(partition,)),), ()), NOW)

    (risk,) = risks("leader", 12)
    assert "only 12 hours instead of 7 days" in risk.text
    assert "about 7.5 GB per node: raise undo_bytes_max" in risk.remedy
    assert risks("leader", 84) == risks("follower", 12) == ()


def test_node_beyond_loopback_is_reported_without_tls_or_auth() -> None:
    tls = {"certificate_ends": 4e9, "ca_ends": 4e9, "listens_beyond_loopback": True}
    plain, disabled = messages_of(healthy(1, listens_beyond_loopback=True, accepts_plaintext=True))
    assert "n1 listens beyond loopback without TLS" in plain
    assert "auth is disabled" in disabled
    assert messages_of(healthy(1, **tls)) == [disabled]
    assert messages_of(healthy(1, auth_enabled=True, administrators=2, **tls)) == []
