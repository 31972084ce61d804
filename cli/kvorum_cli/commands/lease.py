"""``kvorum lease``: grant, renew, revoke and inspect leases.

``kvorum put --lease`` attaches a key to a lease. Programs should use ``AsyncClient.lease``, which
renews automatically. For a single expiring key, ``kvorum put --ttl`` is simpler.
"""

import asyncio
import sys
from contextlib import suppress

import click

from kvorum import (
    AsyncClient,
    DeadlineExceeded,
    LeaseInfo,
    LeaseNotFound,
    Unavailable,
    UnknownOutcome,
)
from kvorum_cli.calls import call
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import (
    Command,
    CommandGroup,
    LeaseId,
    Seconds,
    settings,
    show_help_without_subcommand,
)
from kvorum_cli.views.output import escape, json_field, key_count, write_json, write_line
from kvorum_cli.views.table import console, print_renderables, table_of

RENEWALS_PER_TTL = 3
RETRY_SECONDS = 0.1


@click.group(cls=CommandGroup)
@click.pass_context
def lease(context: click.Context) -> None:
    """A lease ID is decimal, or hexadecimal as etcdctl prints it. Write 0x before a hexadecimal ID
    that could be read as a decimal one.
    """
    show_help_without_subcommand(context)


@lease.command(
    cls=Command,
    examples="""
    kvorum lease grant 60
    lease=$(kvorum lease grant 60) && kvorum put service/web 10.0.0.1:80 --lease $lease
    """,
)
@click.argument("ttl", type=Seconds())
def grant(ttl: float) -> None:
    """Grant a lease for the duration TTL and print its ID.

    The lease expires and its keys are deleted unless 'kvorum lease keep-alive' renews it in time.
    """
    granted = call(lambda client: client.grant_lease(ttl))
    if settings().json:
        write_json({"lease": granted, "ttl": ttl})
    else:
        write_line(str(granted))


@lease.command(
    "keep-alive",
    cls=Command,
    examples="""
    kvorum lease keep-alive 4711
    kvorum lease keep-alive 4711 --once
    """,
)
@click.argument("lease", type=LeaseId())
@click.option("--once", is_flag=True, help="Renew once and exit.")
def keep_alive(lease: int, once: bool) -> None:
    """Renew LEASE repeatedly until Ctrl-C.

    Keeps retrying while the cluster is unreachable, because the lease may still be valid. Exits
    with 1 if the lease does not exist, and with 7 if it expires or is revoked later.
    """
    call(lambda client: _keep_alive(client, lease, once=once), str(lease))


async def _keep_alive(client: AsyncClient, lease: int, *, once: bool) -> None:
    ttl = await client.keep_alive(lease)
    _print_renewal(lease, ttl)
    while not once:
        await asyncio.sleep(ttl / RENEWALS_PER_TTL)
        ttl = await _renew(client, lease, ttl)
        _print_renewal(lease, ttl)


async def _renew(client: AsyncClient, lease: int, ttl: float) -> float:
    """Renew `lease` as soon as the cluster is reachable, and return its TTL."""
    attempts: set[asyncio.Task[float]] = set()
    try:
        while True:
            # Attempts overlap. While one waits for an unavailable partition, the lease must not
            # expire in the other partitions.
            attempts.add(asyncio.create_task(client.keep_alive(lease)))
            finished, _ = await asyncio.wait(
                attempts, timeout=ttl / RENEWALS_PER_TTL, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in finished:
                attempts.remove(attempt)
                with suppress(Unavailable, DeadlineExceeded, UnknownOutcome):
                    return attempt.result()
            await asyncio.sleep(RETRY_SECONDS)
    except LeaseNotFound:
        raise Stop(Exit.LOST, f"lease {lease} has ended and its keys were deleted") from None
    finally:
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)


def _print_renewal(lease: int, ttl: float) -> None:
    if settings().json:
        write_json({"lease": lease, "ttl": ttl})
    else:
        write_line(f"lease {lease} lives for {ttl:g} s")
    sys.stdout.flush()


@lease.command(cls=Command, examples="kvorum lease revoke 4711")
@click.argument("lease", type=LeaseId())
def revoke(lease: int) -> None:
    """Revoke LEASE and delete its keys."""
    deleted = call(lambda client: client.revoke_lease(lease), str(lease))
    if settings().json:
        write_json({"lease": lease, "deleted": deleted})
    else:
        write_line(f"lease {lease} has ended; deleted {key_count(deleted)}")


@lease.command(
    cls=Command,
    examples="""
    kvorum lease info 4711
    kvorum lease info 4711 --output json
    """,
)
@click.argument("lease", type=LeaseId())
def info(lease: int) -> None:
    """Show the remaining time and the keys of LEASE."""
    found = call(lambda client: client.lease_info(lease), str(lease))
    if found is None:
        raise Stop(Exit.NOT_FOUND, f"lease {lease} does not exist")
    if settings().json:
        write_json({**_json_lease(found), "keys": [json_field("key", key) for key in found.keys]})
        return
    left = "it is ending" if found.ending else f"{found.remaining:.0f} s are left"
    write_line(f"lease {lease} of {found.ttl:g} s, {left}; {key_count(found.key_count)}")
    for key in found.keys:
        write_line(f"  {escape(key)}")


@lease.command(
    "list",
    cls=Command,
    examples="""
    kvorum lease list
    kvorum lease list --output json
    """,
)
def list_leases() -> None:
    """List all leases.

    Includes the leases of locks and elections, and those that 'kvorum put --ttl' created for a
    single key.
    """
    found = call(lambda client: client.leases())
    if settings().json:
        write_json({"leases": [_json_lease(lease_info) for lease_info in found]})
        return
    table = table_of(">LEASE", ">TTL", ">LEFT", ">KEYS", "STATE")
    for lease_info in found:
        table.add_row(*lease_row(lease_info))
    print_renderables(console(settings().color), table)


def lease_row(lease: LeaseInfo) -> tuple[str, ...]:
    if lease.ending:
        state = "ending"
    elif lease.private:
        state = "of one key"
    else:
        state = "alive"
    left = f"{lease.remaining:.0f} s"
    return str(lease.id), f"{lease.ttl:g} s", left, str(lease.key_count), state


def _json_lease(lease: LeaseInfo) -> dict[str, object]:
    return {
        "lease": lease.id,
        "ttl": lease.ttl,
        "remaining": lease.remaining,
        "key_count": lease.key_count,
        "ending": lease.ending,
        "private": lease.private,
    }
