"""``kvorum cluster create`` and ``kvorum cluster renew``, which need no running cluster."""

from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import click

from kvorum_cli.commands.cert import (
    DAYS_MAX,
    describe_certificate,
    json_issued,
    note_early_expiry,
    require_cryptography,
)
from kvorum_cli.settings import DAYS_DEFAULT, Command, Number, UserPath, settings
from kvorum_cli.views.output import write_json, write_line
from kvorum_proto.agreement import (
    PROTOCOL_DEFAULT,
    PROTOCOLS,
    REPLICAS_DEFAULT_HELP,
    VOTERS_MAX,
    default_replicas,
    write_quorum_problem,
)
from kvorum_proto.net.endpoints import NODE_PORT
from kvorum_proto.text.quoting import as_typed

DIRECTORY = UserPath(file_okay=False, path_type=Path)


@click.command(
    cls=Command,
    examples="""
    kvorum cluster create prod n1=10.0.0.1
    kvorum cluster create prod n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3 --partitions 4
    kvorum cluster create prod n1=db1 n2=db2 n3=db3 --zone n1=a --zone n2=b --zone n3=c
    """,
)
@click.argument("directory", type=DIRECTORY)
@click.argument("nodes", nargs=-1, required=True, metavar="NAME=HOST[:PORT]...")
@click.option(
    "--zone", "zones", multiple=True, metavar="NAME=ZONE", help="Zone of a node; repeat for each."
)
@click.option("--partitions", type=Number(1), metavar="N", help="Number of partitions. [1]")
@click.option(
    "--replicas",
    type=Number(1, VOTERS_MAX),
    metavar="N",
    help=f"Replicas of each partition. [{REPLICAS_DEFAULT_HELP}]",
)
@click.option(
    "--consensus", type=click.Choice(PROTOCOLS), help=f"Consensus protocol. [{PROTOCOL_DEFAULT}]"
)
@click.option(
    "--write-quorum",
    type=Number(0),
    metavar="N",
    help="With paxos: replicas that must store a write before it is acknowledged. [a majority]",
)
def create(
    directory: Path,
    nodes: tuple[str, ...],
    zones: tuple[str, ...],
    partitions: int | None,
    replicas: int | None,
    consensus: str | None,
    write_quorum: int | None,
) -> None:
    """Write the files of a new cluster with TLS and auth.

    DIRECTORY gets the CA, the credentials of the user 'admin', and one file for each node. Copy
    NAME.node to its machine, and run 'kvorum-server install NAME.node' there.

    HOST is the address at which nodes and clients reach the node. PORT is 7400 by default. Only a
    restore can change --partitions and --write-quorum later, and nothing can change --consensus.
    """
    if "=" in directory.name:
        raise click.UsageError(f"the directory is missing: give it before {directory}")
    addresses = {name: _with_port(host) for name, host in _pairs(nodes, "NAME=HOST").items()}
    _reject_duplicates(addresses.values())
    zone_of = _zones(zones, addresses)
    if replicas and replicas > len(addresses):
        raise click.UsageError(f"--replicas {replicas} needs at least {replicas} nodes")
    if problem := write_quorum_problem(
        write_quorum or 0,
        replicas=replicas or default_replicas(nodes=len(addresses), partitions=partitions or 1),
        protocol=consensus or PROTOCOL_DEFAULT,
    ):
        raise click.UsageError(problem)
    fixed = {
        "partitions": partitions,
        "replicas": replicas,
        "consensus": consensus,
        "write_quorum": write_quorum,
    }
    require_cryptography()
    from kvorum_cli.cluster_directory import ClusterDirectory, NewNode

    cluster = ClusterDirectory.create(
        directory,
        [NewNode(name, address, zone_of.get(name, "")) for name, address in addresses.items()],
        {option: value for option, value in fixed.items() if value},
    )
    files = {name: cluster.node_file(name) for name in addresses}
    if settings().json:
        paths = {name: str(file) for name, file in files.items()}
        write_json({"nodes": paths, "variables": str(cluster.admin_variables)})
        return
    write_line(f"{directory} has the CA's key: keep it secret, and back it up")
    for name, file in files.items():
        write_line(install_hint(file, addresses[name]))
    write_line(f"then act as the administrator: . {as_typed(cluster.admin_variables.absolute())}")


def install_hint(file: Path, address: str) -> str:
    host = address.rpartition(":")[0]
    return f"copy {file} to {host}, and run there as root: kvorum-server install {file.name}"


def _pairs(arguments: Iterable[str], form: str) -> dict[str, str]:
    pairs = [argument.partition("=") for argument in arguments]
    for name, equals, value in pairs:
        if not name or not value:
            raise click.UsageError(f"{name + equals + value!r} must have the form {form}")
        if "," in value:
            raise click.UsageError(f"{value!r} has a comma; give each {form} as its own argument")
    # Some file systems do not distinguish n1.node from N1.node.
    _reject_duplicates(name.lower() for name, _, _ in pairs)
    return {name: value for name, _, value in pairs}


def _with_port(host: str) -> str:
    return host if ":" in host.rpartition("]")[2] else f"{host}:{NODE_PORT}"


def _reject_duplicates(values: Iterable[str]) -> None:
    for value, count in Counter(values).items():
        if count > 1:
            raise click.UsageError(f"{value!r} appears twice; give each node its own")


def _zones(arguments: Iterable[str], names: Iterable[str]) -> dict[str, str]:
    zones = _pairs(arguments, "NAME=ZONE")
    if zones and zones.keys() != set(names):
        raise click.UsageError(
            f"--zone names {', '.join(zones)}; give it for each of {', '.join(names)}, or for none"
        )
    return zones


@click.command(cls=Command, examples="kvorum cluster renew prod")
@click.argument("directory", type=DIRECTORY)
@click.option(
    "--days",
    type=Number(1, DAYS_MAX),
    default=DAYS_DEFAULT,
    metavar="N",
    help=f"Validity period in days. [{DAYS_DEFAULT}]",
)
def renew(directory: Path, days: int) -> None:
    """Renew the certificates of all nodes and users in DIRECTORY.

    Install each node's file again, and give each user the new certificate and key. Nothing needs
    a restart. The old certificates stay valid; to revoke one, use its copy in DIRECTORY/replaced.
    """
    require_cryptography()
    from kvorum_cli.certificates import make_browser_file
    from kvorum_cli.cluster_directory import ClusterDirectory

    cluster = ClusterDirectory.open(directory)
    issued = cluster.renew(days)
    passwords = {
        str(made.files.browser): make_browser_file(made.files)
        for made in issued
        if made.files.browser.exists()
    }
    note_early_expiry(issued[0], days)
    if settings().json:
        write_json(
            {
                "certificates": list(map(json_issued, issued)),
                "browser_passwords": passwords,
                "files": list(map(str, cluster.written)),
            }
        )
        return
    for made in issued:
        write_line(f"{made.files.certificate}: {describe_certificate(made.certificate)}")
    for file, password in passwords.items():
        write_line(f"{file}: import it into a browser with the password {password}")
    write_line(f"wrote {', '.join(map(str, cluster.written))}")
    write_line("next: install each node's file again, and give each user the certificate and key")
