"""``kvorum user add``: a user, optionally with its own role and its certificate.

The cluster has no transaction for this. The command therefore checks everything first, and then
creates the role, the user and the certificate, in that order. It accepts what an interrupted run
with the same options has left, so that a repetition completes the work.
"""

import os
from dataclasses import dataclass
from pathlib import Path

import click

from kvorum import Accounts, AsyncClient, Grant, InvalidRequest
from kvorum_cli.calls import call
from kvorum_cli.commands.cert import json_issued, print_issued, require_cryptography
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.internals.features import FIRST_KEY, TO_THE_END, grant_atomically, prefix_end
from kvorum_cli.passwords import NEW_PASSWORD_FILE, read_new_password
from kvorum_cli.settings import (
    CAPABILITIES,
    CERTIFICATES_DEFAULT,
    DAYS_DEFAULT,
    Command,
    UserPath,
    settings,
    tls_paths,
)
from kvorum_cli.views.output import write_json, write_line, write_note, write_stderr
from kvorum_proto.text.quoting import as_typed


@dataclass(frozen=True, slots=True)
class OwnRole:
    """The permissions of the role that is named after its only user."""

    grants: frozenset[Grant] = frozenset()
    capabilities: frozenset[str] = frozenset()


@click.command(
    cls=Command,
    examples="""
    kvorum user add billing --prefix billing/ --new-certificate --directory prod
    kvorum user add prometheus --capability status --new-certificate
    kvorum user add ann --role admin
    kvorum user add ann --new-password-file ./password
    """,
)
@click.argument("name")
@click.option("--prefix", "prefixes", multiple=True, help="Grant a prefix; may be repeated.")
@click.option("--everything", is_flag=True, help="Grant all keys.")
@click.option("--read", is_flag=True, help="Read access only. [--read --write]")
@click.option("--write", is_flag=True, help="Write access only.")
@click.option(
    "--capability",
    "capabilities",
    type=click.Choice(CAPABILITIES),
    multiple=True,
    help="Grant a capability; may be repeated.",
)
@click.option(
    "--role", "roles", metavar="ROLE", multiple=True, help="Assign a role; may be repeated."
)
@click.option(
    "--new-certificate",
    is_flag=True,
    help="Set no password, and create a certificate with a file of variables.",
)
@click.option(
    "--directory",
    type=UserPath(file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help=f"Directory of the CA and the new certificate. [{CERTIFICATES_DEFAULT}]",
)
@click.option(
    "--certificate", is_flag=True, help="Set no password; the certificate is issued separately."
)
@click.option(
    NEW_PASSWORD_FILE,
    "file",
    metavar="PATH",
    help="Read the password from a file, '-' for standard input.",
)
@click.option(
    "--reuse-name",
    is_flag=True,
    help="Accept a removed user's name; its certificates work again unless they are revoked.",
)
def add(
    name: str,
    prefixes: tuple[str, ...],
    everything: bool,
    read: bool,
    write: bool,
    capabilities: tuple[str, ...],
    roles: tuple[str, ...],
    new_certificate: bool,
    directory: Path | None,
    certificate: bool,
    file: str | None,
    reuse_name: bool,
) -> None:
    """Add a user with a password or a certificate.

    By default, the command prompts for a password. --prefix, --everything and --capability create
    a role NAME for this user. If the command is interrupted, repeat it.
    """
    if certificate + new_certificate + (file is not None) > 1:
        raise click.UsageError(
            f"give only one of --certificate, --new-certificate and {NEW_PASSWORD_FILE}"
        )
    if directory is not None and not new_certificate:
        raise click.UsageError("--directory requires --new-certificate")
    directory = directory or Path(CERTIFICATES_DEFAULT)
    grants = _grants(prefixes, everything=everything, read=read, write=write)
    own = OwnRole(grants, frozenset(capabilities)) if grants or capabilities else None
    endpoints = _prepare_certificate(directory, name) if new_certificate else ""
    password = None if certificate or new_certificate else read_new_password(name, file)
    before = call(lambda client: _add(client, name, password, roles, own, reuse_name), name)
    if any(user.name == name for user in before.users):
        write_note(f"user {name} already existed with these permissions")
    elif own and any(role.name == name for role in before.roles):
        write_note(f"user {name} added, with the role {name}, which already existed without users")
    elif not settings().json:
        write_stderr(f"user {name} added{f', with the role {name}' if own else ''}\n")
    if own and not before.enabled:
        write_note("auth is disabled, so every client may do everything; run 'kvorum auth enable'")
    fields: dict[str, object] = {"added": name, **({"role": name} if own else {})}
    if new_certificate:
        fields |= _issue_certificate(directory, name, endpoints)
    if settings().json:
        write_json(fields)


def _grants(
    prefixes: tuple[str, ...], *, everything: bool, read: bool, write: bool
) -> frozenset[Grant]:
    if "" in prefixes:  # probably an unset shell variable
        raise click.UsageError("--prefix is empty; to select all keys, use --everything")
    if everything and prefixes:
        raise click.UsageError("give either --everything or --prefix, not both")
    ranges = [(prefix, prefix_end(prefix)) for prefix in map(os.fsencode, prefixes)]
    if everything:
        ranges = [(FIRST_KEY, TO_THE_END)]
    if (read or write) and not ranges:
        raise click.UsageError("--read and --write require --prefix or --everything")
    return frozenset(
        Grant(key, end, read=read or not write, write=write or not read) for key, end in ranges
    )


async def _add(
    client: AsyncClient,
    name: str,
    password: str | None,
    roles: tuple[str, ...],
    own: OwnRole | None,
    reuse_name: bool,
) -> Accounts:
    """Create the user and its role, and return the accounts before that."""
    before = await client.accounts()
    if name in before.removed_names and not reuse_name:
        raise Stop(
            Exit.REFUSED,
            f"a user {name!r} was removed, and its certificates would be valid again; revoke them "
            "with 'kvorum cert revoke' and pass --reuse-name, or choose another name",
        )
    if own is None:
        await client.add_user(name, password=password, roles=roles, reuse_name=reuse_name)
        return before
    _check_unused(before, name, {name, *roles}, own, has_password=password is not None)
    await client.add_role(name)
    try:
        await grant_atomically(client, name, own.grants, own.capabilities)
        await client.add_user(name, password=password, roles=[name, *roles], reuse_name=reuse_name)
    except InvalidRequest:
        # A repetition would be rejected too, so it could not complete the work.
        is_new = all(role.name != name for role in before.roles)
        if is_new and all(name not in user.roles for user in (await client.accounts()).users):
            await client.remove_role(name)
        raise
    return before


def _check_unused(
    accounts: Accounts, name: str, roles: set[str], own: OwnRole, *, has_password: bool
) -> None:
    """Raise Stop if the user or role `name` exists, unless the same command could have left it."""
    role = next((role for role in accounts.roles if role.name == name), None)
    user = next((user for user in accounts.users if user.name == name), None)
    found = OwnRole(frozenset(role.grants), frozenset(role.capabilities)) if role else None
    if user and (found != own or set(user.roles) != roles or user.has_password or has_password):
        raise Stop(
            Exit.REFUSED,
            f"user {name!r} already exists; change its permissions with 'kvorum role grant', or "
            "choose another name",
        )
    is_shared = any(name in other.roles for other in accounts.users if other.name != name)
    if is_shared or found not in (None, OwnRole(), own):
        raise Stop(
            Exit.REFUSED,
            f"role {name!r} already exists with other {'users' if is_shared else 'permissions'}; "
            f"assign it with --role {as_typed(name)} instead of granting permissions, or choose "
            "another name",
        )


def _prepare_certificate(directory: Path, name: str) -> str:
    """Raise Stop if the user's files cannot be written. Return the endpoints for them."""
    require_cryptography()
    from kvorum_cli.certificates import Files, check_new_user
    from kvorum_cli.cluster_directory import ClusterDirectory

    if tls_paths(settings())["tls_ca"] and not Files(directory, name).ca.exists():
        # The usual advice, to create a CA, would yield a certificate that the cluster rejects.
        raise Stop(
            Exit.NOT_FOUND,
            f"there is no CA in {directory}; pass the directory of the cluster's CA as --directory",
        )
    check_new_user(directory, name)
    cluster = ClusterDirectory.find(directory)
    if cluster is None:
        return settings().endpoints_or_default
    cluster.check_connection(settings())
    return cluster.endpoints  # the shell may have those from before a node was added


def _issue_certificate(directory: Path, name: str, endpoints: str) -> dict[str, object]:
    """Create the user's files. Print them, or return their fields for JSON output."""
    from kvorum_cli import variables_file
    from kvorum_cli.certificates import make_user

    made = make_user(directory, name)
    variables = variables_file.path_of(made.files)
    if variables.exists():
        write_note(f"{variables} already existed, and was not changed")
    else:
        variables_file.write(made.files, endpoints)
    if not settings().json:
        print_issued(made, DAYS_DEFAULT)
        write_line(f"use it in a shell:\n  . {as_typed(variables.absolute())}")
    return {**json_issued(made), "variables": str(variables)}
