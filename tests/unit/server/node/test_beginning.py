"""Startup checks: a node does not start if its options conflict with its data directory."""

import dataclasses
import re
from pathlib import Path

import pytest

from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.options import Config
from kvorum_server.node.startup_checks import address_warning, check_first_start, check_restart
from kvorum_server.placement.bootstrap import make_bootstrap

THREE = InitialCluster.parse("n1=h1:7400,n2=h2:7400,n3=h3:7400")
CONFIG = Config(name="n1", data=Path("data"))
BOOTSTRAP = make_bootstrap(
    cluster_id=b"c",
    members=THREE.members,
    identities={"n1": 11, "n2": 22, "n3": 33},
    partitions=1,
    replicas=3,
    protocol="paxos",
    write_quorum=3,
    initial_cluster_hash=THREE.hash,
    settings=CONFIG,
)
TLS = {"tls_certificate": "n1.pem", "tls_key": "n1.key", "tls_ca": "ca.pem"}


def config_with(**options: str | int) -> Config:
    return dataclasses.replace(CONFIG, **options)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("config", "cluster", "reason"),
    [
        (CONFIG, None, "initial_cluster is missing.*--initial-cluster n1=127.0.0.1:7400.*--join"),
        (config_with(initial_admin="ann"), THREE, "initial_admin enables auth, which requires TLS"),
        (config_with(initial_admin="ann", tls_plain="accepted", **TLS), THREE, "without tls_plain"),
        (config_with(initial_admin="ann ", **TLS), THREE, "'ann ' is not a valid user name"),
        (config_with(name="n4"), THREE, "--name 'n4' is not listed in --initial-cluster"),
        (config_with(write_quorum=2), THREE, "a write quorum of 2 needs --consensus paxos"),
        (config_with(write_quorum=1, consensus="paxos"), THREE, "a write quorum of 1 loses"),
        (
            config_with(write_quorum=4, consensus="paxos", replicas=5),
            THREE,
            "more than the 3 replicas",
        ),
    ],
)
def test_first_start_with_invalid_cluster_options_is_rejected(
    config: Config, cluster: InitialCluster | None, reason: str
) -> None:
    with pytest.raises(ConfigError, match=reason):
        check_first_start(config, cluster)


def test_valid_write_quorum_is_accepted() -> None:
    for config in (
        CONFIG,
        config_with(consensus="paxos"),
        config_with(consensus="paxos", write_quorum=2),
    ):
        check_first_start(config, THREE)


@pytest.mark.parametrize(
    ("config", "cluster", "own_name", "reason"),
    [
        (
            CONFIG,
            InitialCluster.parse("n1=h1:7400"),
            "n1",
            "data: that cluster was created with n1=h1:7400,n2=h2:7400,n3=h3:7400; list",
        ),
        (
            config_with(consensus="raft"),
            THREE,
            "n1",
            "consensus is raft, but the cluster stored in data was created with paxos, which "
            "cannot be changed; omit",
        ),
        (
            config_with(write_quorum=2),
            None,
            "n1",
            "write_quorum is 2, but the cluster stored in data was created with 3, which",
        ),
        (CONFIG, THREE, "n2", "name is 'n1', but data is the data directory of 'n2'"),
    ],
)
def test_options_conflicting_with_bootstrap_record_are_rejected(
    config: Config, cluster: InitialCluster | None, own_name: str, reason: str
) -> None:
    with pytest.raises(ConfigError, match=re.escape(reason)):
        check_restart(config, cluster, BOOTSTRAP, own_name)


def test_restart_with_same_or_omitted_options_is_accepted() -> None:
    for config in (CONFIG, config_with(consensus="paxos"), config_with(write_quorum=3)):
        for own_name in ("n1", ""):
            check_restart(config, THREE, BOOTSTRAP, own_name)
            check_restart(config, None, BOOTSTRAP, own_name)


@pytest.mark.parametrize(
    ("listen", "address", "expects_warning"),
    [
        ("10.0.0.2:7400", "10.0.0.1:7400", True),
        ("10.0.0.1:7500", "10.0.0.1:7400", False),
        ("0.0.0.0:7400", "10.0.0.1:7400", False),
        ("10.0.0.2:7400", "db1:7400", False),
    ],
)
def test_listen_host_different_from_advertised_host_warns(
    listen: str, address: str, expects_warning: bool
) -> None:
    warning = address_warning(config_with(listen=listen), address)
    assert (f"start it with --advertise {listen}" in (warning or "")) is expects_warning
    assert bool(warning) is expects_warning
