"""``kvorum doctor``: report problems of this machine and the cluster, most severe first."""

import dataclasses
import importlib.util
import time
from pathlib import Path

import click

from kvorum import (
    AsyncClient,
    ClusterStatus,
    FaultTolerance,
    KvorumError,
    Membership,
    Problem,
    Unavailable,
    fault_tolerance_of,
    problems_of,
    risks_of,
)
from kvorum_cli.calls import call
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.local.machine import findings
from kvorum_cli.settings import DATA_DEFAULT, Command, UserPath, settings, tls_paths
from kvorum_cli.views.output import write_json, write_line
from kvorum_proto.net.certificate_expiry import describe_remaining, is_renewal_due
from kvorum_proto.text.quoting import as_typed, printable

SEVERITIES = ("critical", "warning", "note")
LOCKS_SECONDS_MAX = 60.0
"""A transaction that is unfinished for longer than this is considered stuck."""


@click.command(
    cls=Command,
    examples="""
    kvorum doctor
    kvorum doctor --data /var/lib/kvorum
    kvorum -o json doctor
    """,
)
@click.option(
    "--data",
    type=UserPath(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Current or planned data directory of a node on this machine. [./kvorum-data]",
)
def doctor(data: Path | None) -> None:
    """Lists the most severe problems first and changes nothing. Measures the local disk for up to
    three seconds. Exits with 10 if there is a warning or a critical problem.

    The checks cover quorums, links, zones, disks, clocks, versions, the feature level, limits,
    stuck transactions, backups, certificates and auth.
    """
    problems = _machine_problems(_existing(data))
    cluster_problems, tolerance = _check_cluster()
    problems += cluster_problems
    if path := tls_paths(settings())["tls_certificate"]:
        problems += own_certificate_problems(Path(path), time.time())
    problems.sort(key=lambda problem: SEVERITIES.index(problem.severity))
    if settings().json:
        write_json(
            {
                "problems": [dataclasses.asdict(problem) for problem in problems],
                "tolerated_failures": tolerance.failures if tolerance else None,
            }
        )
    else:
        for problem in problems:
            write_line(f"{problem.severity:<9} {printable(problem.text)}")
            if problem.remedy:
                write_line(f"{'':<9} -> {printable(problem.remedy)}")
        if not problems:
            write_line("no problems found")
        if tolerance:
            write_line(tolerance.text)
    if any(problem.severity != "note" for problem in problems):
        raise Stop(Exit.UNHEALTHY)


def _existing(data: Path | None) -> Path:
    directory = (data or Path(DATA_DEFAULT)).absolute()
    while not directory.is_dir():
        directory = directory.parent
    return directory


def _machine_problems(directory: Path) -> list[Problem]:
    return [
        Problem(severity, text, remedy)  # type: ignore[arg-type]
        for severity, text, remedy in findings(directory)
    ]


def own_certificate_problems(path: Path, now: float) -> list[Problem]:
    """Check the expiry of the CLI's certificate. The SDK's `risks_of` checks the cluster's."""
    if importlib.util.find_spec("cryptography") is None:
        return []
    from kvorum_cli.certificates import Certificate, read_certificates

    try:
        certificate = Certificate.of(read_certificates(path)[0])
    except Stop as stop:
        return [Problem("critical", str(stop), "create one with 'kvorum cert client NAME'")]
    ends = certificate.ends.timestamp()
    if not is_renewal_due(certificate.begins.timestamp(), ends, now):
        return []
    expiry = f"expires in {describe_remaining(ends - now)}" if ends > now else "has expired"
    name = as_typed(certificate.name)
    arguments = f"--force -- {name}" if certificate.name.startswith("-") else f"{name} --force"
    remedy = f"'kvorum cert client {arguments}' makes a new one"
    return [
        Problem(
            "warning" if ends > now else "critical",
            f"your certificate {path} {expiry}",
            remedy if certificate.name else f"get a new one from {certificate.issuer}",
        )
    ]


def _check_cluster() -> tuple[list[Problem], FaultTolerance | None]:
    try:
        status, queried = call(_query_cluster)
    except Stop as stop:
        return [Problem("critical", str(stop), "")], None
    return [*status_problems(status), *queried], fault_tolerance_of(status)


async def _query_cluster(client: AsyncClient) -> tuple[ClusterStatus, list[Problem]]:
    status = await client.cluster_status(activity=True)
    if not status.nodes:
        reasons = "; ".join(reason for _, reason in status.unreachable)
        raise Unavailable(f"no node answers the status request: {reasons}")
    try:
        membership = await client.membership()
        transactions = await client.transactions() if await _may_list_transactions(client) else ()
    except KvorumError:  # no quorum, which the status already reports
        return status, []
    stuck = [
        Problem(
            "warning",
            f"transaction {info.id} has kept {info.locks} locks for {info.age:.0f} s",
            "'kvorum transactions list' shows what it waits for",
        )
        for info in transactions
        if info.age > LOCKS_SECONDS_MAX
    ]
    return status, [*stuck, *_level_problems(membership)]


def _level_problems(membership: Membership) -> list[Problem]:
    supported = membership.supported_level
    if supported <= membership.level:
        return []
    # This is a note, because an operator may hold the level to allow a rollback.
    return [
        Problem(
            "note",
            f"the feature level is {membership.level}, but every member supports {supported}",
            f"run 'kvorum cluster level {supported}' before you upgrade the applications; it "
            "prevents a rollback",
        )
    ]


async def _may_list_transactions(client: AsyncClient) -> bool:
    """Check the permission first, so that ``doctor`` causes no denial in the audit log."""
    identity = await client.whoami()
    return not identity.auth_enabled or "members" in identity.capabilities


def status_problems(status: ClusterStatus) -> list[Problem]:
    """Return the current problems in `status`, followed by warnings about likely future ones."""
    return [*problems_of(status), *risks_of(status, time.time())]
