"""Create a client from the global options, and run a command's requests with it."""

import asyncio
import functools
import os
from collections.abc import Awaitable, Callable
from typing import cast

import click

import kvorum
from kvorum_cli.internals import Balancing, Transport
from kvorum_cli.internals.keys import TLS, KeyClient, KvorumError
from kvorum_cli.passwords import read_password
from kvorum_cli.settings import (
    BALANCING,
    BALANCING_VARIABLE,
    PASSWORD_FILE_VARIABLE,
    PASSWORD_VARIABLE,
    STANDARD_INPUT,
    TOKEN_VARIABLE,
    TRANSPORT_VARIABLE,
    TRANSPORTS,
    USER_VARIABLE,
    Settings,
    settings,
    tls_paths,
)


def call[T](
    operation: Callable[[kvorum.AsyncClient], Awaitable[T]],
    about: str = "",
    *,
    endpoints: str = "",
    tls: TLS | bool | None = None,
) -> T:
    """Run `operation` with a new client and return its result. Raise Stop on an SDK error.

    `about` is the key or name that the command acts on; it is shown in error messages. `endpoints`
    and `tls` override the global options.
    """
    return _call(kvorum.AsyncClient, operation, about, endpoints, tls)


def call_on_keys[T](operation: Callable[[KeyClient], Awaitable[T]], about: str = "") -> T:
    """Like `call`, but without importing the client's other features."""
    return _call(KeyClient, operation, about, "", None)


def _call[C: KeyClient, T](
    kind: type[C],
    operation: Callable[[C], Awaitable[T]],
    about: str,
    endpoints: str,
    tls: TLS | bool | None,
) -> T:
    chosen = settings()

    async def run() -> T:
        async with _open(kind, chosen, endpoints, tls) as client:
            return await operation(client)

    try:
        return asyncio.run(run())
    except KvorumError as error:
        from kvorum_cli.sdk_errors import stop_for  # loads the whole library

        command = click.get_current_context().command_path.partition(" ")[2]
        subject = f"{command} {about}".strip()
        raise stop_for(
            error, subject, endpoints_given=bool(endpoints) or chosen.endpoints_given
        ) from None


def open_client(
    chosen: Settings, endpoints: str = "", tls: TLS | bool | None = None
) -> kvorum.AsyncClient:
    """Return a client for the configured cluster, or for `endpoints` if given."""
    return _open(kvorum.AsyncClient, chosen, endpoints, tls)


def _open[C: KeyClient](
    kind: type[C], chosen: Settings, endpoints: str, tls: TLS | bool | None
) -> C:
    user, password, password_file = login_of(chosen)
    if tls is None:
        paths = tls_paths(chosen)
        if any(paths.values()):
            tls = TLS(*paths.values())
        elif chosen.plaintext:
            tls = False
    balancing = chosen.balancing or os.environ.get(BALANCING_VARIABLE) or BALANCING[0]
    transport = chosen.transport or os.environ.get(TRANSPORT_VARIABLE) or TRANSPORTS[0]
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # errors are reported by the CLI
    return kind(
        endpoints or chosen.endpoints_or_default,
        timeout=chosen.timeout_seconds,
        balancing=cast("Balancing", balancing),  # the client validates the value
        transport=cast("Transport", transport),
        tls=tls,
        user=user,
        password=password,
        password_file=password_file,
        namespace=chosen.namespace_or_default or False,
        tracing=False,
    )


def login_of(chosen: Settings) -> tuple[str | None, str | None, str | None]:
    """Return the client's `(user, password, password_file)` arguments from the global options.

    Prompt for the password if necessary. If an element is None, the client reads that setting from
    its environment variable.
    """
    variables = {**os.environ, **chosen.variables}
    user = variables.get(USER_VARIABLE) or None
    if chosen.user == "":
        raise click.UsageError("--user is empty; give a name, or omit the option")
    if user is None and chosen.password_file is not None:
        raise click.UsageError(f"--password-file requires --user or {USER_VARIABLE}")
    if user is None or variables.get(TOKEN_VARIABLE):
        return None, None, None
    file = variables.get(PASSWORD_FILE_VARIABLE) or None
    # A certificate replaces the password of a user from the environment, but --user requests a
    # password login.
    has_certificate = chosen.user is None and bool(tls_paths(chosen)["tls_certificate"])
    if file is None and (variables.get(PASSWORD_VARIABLE) or has_certificate):
        return user, None, None
    password = _password_of(user, file)  # an unusable file is a usage error
    if file is not None and file != STANDARD_INPUT and os.path.isfile(os.path.expanduser(file)):
        return user, None, file  # the client rereads the file if the password changes
    return user, password, None


@functools.cache
def _password_of(user: str, file: str | None) -> str:
    """Read the password once, even if a command opens several clients."""
    return read_password(file, "--password-file", f"Password of {user}")
