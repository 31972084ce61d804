"""``kvorum user``, ``kvorum role``, ``kvorum auth`` and ``kvorum whoami``.

Most validation errors come from the cluster. New passwords are prompted for or read from a file,
and only their hashes are sent.
"""

import os
from collections.abc import Callable, Sequence
from typing import Any

import click

from kvorum import Accounts, AsyncClient, Grant, Identity
from kvorum_cli.calls import call
from kvorum_cli.commands.user_add import add
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.internals.features import FIRST_KEY, TO_THE_END
from kvorum_cli.passwords import NEW_PASSWORD_FILE, read_new_password
from kvorum_cli.settings import (
    CAPABILITIES,
    Command,
    CommandGroup,
    settings,
    show_help_without_subcommand,
)
from kvorum_cli.views.output import (
    counted,
    escape,
    json_field,
    write_json,
    write_line,
    write_stderr,
)
from kvorum_cli.views.table import console, print_renderables, table_of
from kvorum_proto.text.quoting import as_typed
from kvorum_proto.text.shorten import shorten

ADMIN = "admin"
"""The role with all permissions."""


@click.group(cls=CommandGroup)
@click.pass_context
def user(context: click.Context) -> None:
    show_help_without_subcommand(context)


@click.group(cls=CommandGroup)
@click.pass_context
def role(context: click.Context) -> None:
    show_help_without_subcommand(context)


@click.group(cls=CommandGroup)
@click.pass_context
def auth(context: click.Context) -> None:
    show_help_without_subcommand(context)


# --- Users ---


user.add_command(add)


@user.command(
    cls=Command,
    examples="""
    kvorum user passwd ann
    kvorum user passwd --user dan
    kvorum user passwd billing --none
    """,
)
@click.argument("name", required=False)
@click.option("--none", is_flag=True, help="Remove the password; only a certificate will work.")
@click.option(
    NEW_PASSWORD_FILE,
    "file",
    metavar="PATH",
    help="Read the password from a file, '-' for standard input.",
)
def passwd(name: str | None, none: bool, file: str | None) -> None:
    """Change a user's password, by default your own.

    Tokens and connections that used the old password become invalid within two seconds.
    """
    if none and file is not None:
        raise click.UsageError(f"give either --none or {NEW_PASSWORD_FILE}, not both")
    if name is None:
        name = call(lambda client: client.whoami()).user
        if not name:
            raise click.UsageError(
                "cannot tell whose password to change, because your credentials name no user; give "
                "NAME or --user"
            )
    password = None if none else read_new_password(name, file)
    call(lambda client: client.set_password(name, password), name)
    _print_result(f"password of {name} {'removed' if none else 'changed'}", {"changed": name})


@user.command(cls=Command, examples="kvorum user remove ann")
@click.argument("name")
@click.option(
    "--keep-keys/--delete-keys",
    default=True,
    help="Keep the user's expiring keys until they expire, or delete them now. [--keep-keys]",
)
def remove(name: str, keep_keys: bool) -> None:
    """Remove a user.

    Expiring keys are the user's locks and the keys that it wrote with a TTL or a lease. While auth
    is enabled, the last user with the capability 'users' cannot be removed.
    """
    count = call(lambda client: client.remove_user(name, keep_keys=keep_keys), name)
    _print_result(f"user {name} removed", {"removed": name, "expiring_keys": count})
    if count != 0 and not settings().json:  # None means that the number is unknown
        keys = "any expiring keys" if count is None else counted(count, "expiring key")
        click.echo(f"{'keeping' if keep_keys else 'deleting'} {keys} of this user", err=True)


@user.command("list", cls=Command, examples="kvorum user list --output json")
def list_users() -> None:
    """List users, their roles and their login methods."""
    found = call(lambda client: client.accounts())
    if settings().json:
        users = [
            {
                "name": account.name,
                "roles": list(account.roles),
                "has_password": account.has_password,
            }
            for account in found.users
        ]
        write_json({"enabled": found.enabled, "users": users})
        return
    table = table_of("NAME", "ROLES", "PROOF")
    for account in found.users:
        proof = "password or certificate" if account.has_password else "certificate"
        table.add_row(escape(account.name.encode()), " ".join(account.roles) or "-", proof)
    print_renderables(console(settings().color), table)
    _warn_if_disabled(enabled=found.enabled)


# --- Roles ---


@role.command("add", cls=Command, examples="kvorum role add billing")
@click.argument("name")
def add_role(name: str) -> None:
    """Add a role without any permissions."""
    call(lambda client: client.add_role(name), name)
    _print_result(f"role {name} added", {"added": name})


@role.command("remove", cls=Command, examples="kvorum role remove billing")
@click.argument("name")
def remove_role(name: str) -> None:
    """Remove a role and unassign it from all users."""
    call(lambda client: client.remove_role(name), name)
    _print_result(f"role {name} removed", {"removed": name})


def _permission_options(of_users: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds the arguments and options of ``role grant`` and ``role revoke``.

    `of_users` is the name of the option that lists users: ``--to`` or ``--from``.
    """
    options = (
        click.argument("name", metavar="ROLE"),
        click.argument("key", required=False),
        click.option("--prefix", help="All keys, locks and queues with this prefix."),
        click.option("--start", metavar="KEY", help="All keys from this key on."),
        click.option("--end", metavar="KEY", help="All keys before this key."),
        click.option("--everything", is_flag=True, help="All keys."),
        click.option("--read", is_flag=True, help="Read access only. [--read --write]"),
        click.option("--write", is_flag=True, help="Write access only."),
        click.option(
            "--capability",
            "capabilities",
            type=click.Choice(CAPABILITIES),
            multiple=True,
            help="Manage members, take backups, manage users or view the status; may be repeated.",
        ),
        click.option(
            of_users, "users", metavar="USER", multiple=True, help="A user; may be repeated."
        ),
    )

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


@role.command(
    cls=Command,
    examples="""
    kvorum role grant billing --prefix billing/ --to ann
    kvorum role grant reader --everything --read
    kvorum role grant admin --everything --capability members --capability users
    """,
)
@_permission_options("--to")
def grant(name: str, **options: Any) -> None:
    """Grant permissions to a role, or assign it to users.

    Locks, elections and queues are authorized by name, like keys: the prefix 'billing/' covers the
    lock 'billing/nightly'.
    """
    permissions = _permission_arguments(**options)
    call(lambda client: client.grant(name, **permissions), name)
    _print_result(f"granted to {name}", {"granted": name})


@role.command(
    cls=Command,
    examples="""
    kvorum role revoke billing --from ann
    kvorum role revoke reader --everything --read
    """,
)
@_permission_options("--from")
def revoke(name: str, **options: Any) -> None:
    """Revoke what 'kvorum role grant' granted.

    The change takes effect on every node within two seconds. If any of the permissions was not
    granted, nothing changes (exit code 5).
    """
    permissions = _permission_arguments(**options)
    call(lambda client: client.revoke(name, **permissions), name)
    _print_result(f"revoked from {name}", {"revoked": name})


def _permission_arguments(
    *,
    key: str | None,
    everything: bool,
    read: bool,
    write: bool,
    prefix: str | None,
    start: str | None,
    end: str | None,
    capabilities: tuple[str, ...],
    users: tuple[str, ...],
) -> dict[str, Any]:
    """Convert the permission options to SDK keyword arguments."""
    places = {"key": key, "prefix": prefix, "start": start, "end": end}
    given = {name: os.fsencode(word) for name, word in places.items() if word is not None}
    if everything and given:
        raise click.UsageError("--everything cannot be used with KEY, --prefix, --start or --end")
    for option in ("prefix", "start"):
        if places[option] == "":  # probably an unset shell variable
            raise click.UsageError(f"--{option} is empty; to select all keys, use --everything")
    if (given or everything) and not read and not write:
        read = write = True
    if not (given or read or write or capabilities or users):
        raise click.UsageError(
            "nothing to grant or revoke: specify keys (such as KEY or --prefix), an administrative "
            "permission (--capability), or a user of the role (--to for grant, --from for revoke)"
        )
    return {
        **given,
        "everything": everything,
        "read": read,
        "write": write,
        "capabilities": capabilities,
        "users": users,
    }


@role.command("list", cls=Command, examples="kvorum role list --output json")
def list_roles() -> None:
    """List the roles and their permissions."""
    found = call(lambda client: client.accounts())
    if settings().json:
        write_json(
            {
                "enabled": found.enabled,
                "roles": [
                    {
                        "name": listed.name,
                        "capabilities": list(listed.capabilities),
                        "grants": [_json_grant(permission) for permission in listed.grants],
                    }
                    for listed in found.roles
                ],
            }
        )
        return
    table = table_of("ROLE", "MAY", "KEYS", "USERS")
    for listed in found.roles:
        users = (
            " ".join(account.name for account in found.users if listed.name in account.roles) or "-"
        )
        rows = [(_access_of(permission), keys_of(permission)) for permission in listed.grants]
        rows += [(capability, "-") for capability in listed.capabilities]
        first, *others = rows or [("nothing", "-")]
        table.add_row(listed.name, *first, users)
        for row in others:
            table.add_row("", *row, "")
    print_renderables(console(settings().color), table)
    _warn_if_disabled(enabled=found.enabled)


def _json_grant(permission: Grant) -> dict[str, object]:
    return {
        **json_field("key", permission.key),
        **json_field("range_end", permission.range_end),
        "read": permission.read,
        "write": permission.write,
    }


def _access_of(permission: Grant) -> str:
    kinds = {"read": permission.read, "write": permission.write}
    return " ".join(kind for kind, is_granted in kinds.items() if is_granted)


def keys_of(permission: Grant) -> str:
    """Describe the key or key range that a permission covers, for display.

    >>> from kvorum import Grant
    >>> keys_of(Grant(b"a/", b"a0")), keys_of(Grant(b"a")), keys_of(Grant(b"a", b"c"))
    ('a/...', 'a', 'a to c')
    >>> keys_of(Grant(b"\\x01", b"\\x00")), keys_of(Grant(b"a", b"\\x00"))
    ('all', 'a and all after it')
    """
    key = escape(permission.key)
    end = permission.range_end
    if not end:
        return key
    if end == TO_THE_END:
        return "all" if permission.key == FIRST_KEY else f"{key} and all after it"
    is_prefix = end[:-1] == permission.key[:-1] and end[-1] == permission.key[-1] + 1
    if is_prefix:
        return f"{key}..."
    return f"{key} to {escape(end)}"


# --- Enabling and disabling auth ---


@auth.command(
    cls=Command,
    examples="""
    kvorum auth enable --admin ann
    kvorum auth enable
    """,
)
@click.option(
    "--admin",
    metavar="USER",
    help="First give this user the role admin, creating both if needed.",
)
def enable(admin: str | None) -> None:
    """Enable authentication and permission checks.

    All members must be reachable, and all nodes must require TLS.

    To prevent a lockout, you must connect as a user who is allowed to manage users and roles (the
    capability 'users'). To give yourself that permission, pass your own name to --admin.
    """
    call(lambda client: _check_enable(client, admin))
    if admin is not None:
        call(lambda client: _make_admin(client, admin), admin)
    call(lambda client: client.enable_auth())
    _print_result("auth is enabled", {"enabled": True})


async def _check_enable(client: AsyncClient, admin: str | None) -> None:
    """Raise Stop if enabling auth would lock the user out. With `admin`, also raise Stop if other
    users would gain permissions, or if `_check_nodes` fails.
    """
    accounts = await client.accounts()
    if admin is not None:
        # --admin grants all permissions to the role "admin", which other users may already have.
        _check_admin_role(accounts, admin)
    if accounts.enabled:
        return
    name = await _authenticated_name(client)
    if not name:
        raise Stop(
            Exit.REFUSED,
            "your credentials do not identify a user, so enabling auth would lock you out; "
            "connect over TLS with a user's certificate (create one with 'kvorum cert client "
            "NAME'), or create a user with 'kvorum user add' and log in with --user",
        )
    if name != admin and name not in _administrators(accounts):
        is_user = any(account.name == name for account in accounts.users)
        raise Stop(
            Exit.REFUSED,
            f"you are connected as {name!r}, which is not "
            f"{'an administrator' if is_user else 'a user'}, so enabling auth would lock you out; "
            f"run 'kvorum auth enable --admin {as_typed(name)}' to make that name an administrator "
            "and enable auth",
        )
    if admin is not None:
        # The cluster checks the nodes too, but only after --admin has changed users and roles.
        await _check_nodes(client)


async def _check_nodes(client: AsyncClient) -> None:
    """Raise Stop if a node is unreachable or accepts connections without TLS."""
    nodes = (await client.cluster_status()).nodes
    for node in nodes:
        if node.accepts_plaintext:
            raise Stop(
                Exit.REFUSED,
                f"{node.name} still accepts connections without TLS: start it with a certificate "
                "and without --tls-plain",
            )
    members = [member for node in nodes for member in node.members if not member.expected]
    running = {node.name for node in nodes} | {
        member.name for member in members if member.connected
    }
    if missing := sorted({member.name for member in members} - running):
        raise Stop(
            Exit.REFUSED,
            f"{missing[0]} cannot be reached: start it, or remove it from the cluster, before you "
            "enable auth",
        )


def _administrators(accounts: Accounts) -> list[str]:
    roles = {role.name for role in accounts.roles if "users" in role.capabilities}
    return [user.name for user in accounts.users if roles.intersection(user.roles)]


def _check_admin_role(accounts: Accounts, admin: str) -> None:
    everything = Grant(FIRST_KEY, TO_THE_END, read=True, write=True)
    is_complete = any(
        role.name == ADMIN and everything in role.grants and {*CAPABILITIES} <= {*role.capabilities}
        for role in accounts.roles
    )
    others = [user.name for user in accounts.users if ADMIN in user.roles and user.name != admin]
    if others and not is_complete:
        raise Stop(
            Exit.REFUSED,
            f"--admin gives the role {ADMIN!r} all permissions, but other users have that role and "
            f"would get them too: {shorten(', '.join(others))}; run 'kvorum role revoke {ADMIN} "
            "--from USER' first, or grant permissions yourself and omit --admin",
        )


async def _authenticated_name(client: AsyncClient) -> str:
    """Return the user name that the client's credentials authenticate, or "" if there is none.

    This also works while auth is disabled.
    """
    return (await client.whoami()).user


async def _make_admin(client: AsyncClient, name: str) -> None:
    """Give the user `name` the `ADMIN` role, creating both if needed. Idempotent."""
    await client.add_role(ADMIN)
    await client.grant(ADMIN, everything=True, read=True, write=True, capabilities=CAPABILITIES)
    if name in (user.name for user in (await client.accounts()).users):
        await client.grant(ADMIN, users=[name])
    else:
        # A caller that names itself knows that a certificate with this name is in use.
        is_caller = name == await _authenticated_name(client)
        await client.add_user(name, roles=[ADMIN], reuse_name=is_caller)


@auth.command(cls=Command, examples="kvorum auth disable")
def disable() -> None:
    """Disable authentication, but keep users and roles."""
    call(lambda client: client.disable_auth())
    _print_result("auth is disabled: every client may do everything", {"enabled": False})


@auth.command(cls=Command, examples="kvorum auth status --output json")
def status() -> None:
    """Show whether auth is enabled, and the administrators.

    The users and administrators are shown only if you may list users.
    """

    async def run(client: AsyncClient) -> tuple[bool, Accounts | None]:
        identity = await client.whoami()
        if identity.auth_enabled and "users" not in identity.capabilities:
            return True, None
        accounts = await client.accounts()
        return accounts.enabled, accounts

    enabled, accounts = call(run)
    fields: dict[str, object] = {"enabled": enabled}
    lines = [f"auth: {'enabled' if enabled else 'disabled'}"]
    if accounts is not None:
        names = _administrators(accounts)
        users = len(accounts.users)
        roles = len(accounts.roles)
        fields |= {"users": users, "roles": roles, "administrators": names}
        lines += [f"users: {users}", f"roles: {roles}", f"administrators: {_listed(names)}"]
    _show(lines, fields)


@auth.command("rotate-key", cls=Command, examples="kvorum auth rotate-key")
def rotate_key() -> None:
    """Replace the key that signs tokens.

    All earlier tokens become invalid; clients with a password log in again automatically. Run it
    if a copy of a node's disk is lost. The removal of a member replaces the key automatically.
    """
    call(lambda client: client.rotate_token_key())
    _print_result("the signing key was replaced; all earlier tokens are invalid", {"rotated": True})


@click.command(
    cls=Command,
    examples="""
    kvorum whoami
    kvorum whoami --user dan --output json
    """,
)
def whoami() -> None:
    identity = call(lambda client: client.whoami())
    if identity.auth_enabled and not identity.user:
        raise Stop(
            Exit.REFUSED,
            "auth is enabled and your credentials do not identify a user; give --user, or connect "
            "with the certificate of a user",
        )
    fields: dict[str, object] = {
        "user": identity.user,
        "method": identity.method,
        "auth_enabled": identity.auth_enabled,
        "roles": list(identity.roles),
        "capabilities": list(identity.capabilities),
        "grants": [_json_grant(permission) for permission in identity.grants],
    }
    _show(_identity_lines(identity), fields)


def _identity_lines(identity: Identity) -> list[str]:
    name = f"{escape(identity.user.encode())} (by {identity.method})" if identity.user else "-"
    lines = [
        f"user: {name}",
        f"roles: {_listed(identity.roles)}",
        f"capabilities: {_listed(identity.capabilities)}",
    ]
    for permission in identity.grants:
        lines.append(f"keys: {_access_of(permission)} {keys_of(permission)}")
    if not identity.auth_enabled:
        lines.append("auth is disabled: every client may do everything")
    return lines


def _listed(names: Sequence[str]) -> str:
    return escape(", ".join(names).encode()) or "-"


def _show(lines: Sequence[str], fields: dict[str, object]) -> None:
    if settings().json:
        write_json(fields)
    else:
        write_line("\n".join(lines))


def _print_result(line: str, fields: dict[str, object]) -> None:
    if settings().json:
        write_json(fields)
    else:
        write_stderr(f"{line}\n")


def _warn_if_disabled(*, enabled: bool) -> None:
    if not enabled:
        write_stderr("auth is disabled; enable it with 'kvorum auth enable'\n")
