"""``kvorum mirror``: its options, and the output of ``--verify``."""

import asyncio
import os
import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import click

from kvorum import Fence
from kvorum_cli import settings as global_settings
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.holding import holding_option
from kvorum_cli.mirror.progress import Display
from kvorum_cli.mirror.runner import Runner, compare, connected
from kvorum_cli.mirror.scope import Pair, Scope
from kvorum_cli.mirror.side import Side, parse_endpoints
from kvorum_cli.passwords import read_password
from kvorum_cli.settings import Command, UserPath, settings
from kvorum_cli.views.output import escape, json_field, write_json, write_line
from kvorum_proto.net.endpoints import is_loopback
from kvorum_proto.net.tls import Tls, TlsError, TlsFiles

SIDES = ("source", "destination")
TLS_OPTIONS = {
    "tls_ca": "Use TLS and verify the {} against this CA.",
    "tls_certificate": "Client certificate for the {}.",
    "tls_key": "Private key of that certificate.",
}
SECURITY_VARIABLES = (
    global_settings.TLS_VARIABLE,
    *global_settings.TLS_VARIABLES.values(),
    global_settings.USER_VARIABLE,
    global_settings.PASSWORD_VARIABLE,
    global_settings.PASSWORD_FILE_VARIABLE,
    global_settings.TOKEN_VARIABLE,
)
DIFFERENCES = ("missing", "extra", "value", "lease")


def _side_options(function: Callable[..., None]) -> Callable[..., None]:
    file = UserPath(exists=True, dir_okay=False)
    for side in reversed(SIDES):
        options = [
            click.option(
                f"--{side}-user",
                metavar="NAME",
                help=f"User in the {side}; prompts for the password if needed.",
            ),
            click.option(
                f"--{side}-password-file",
                type=UserPath(allow_dash=True),
                metavar="FILE",
                help="File that contains only that user's password.",
            ),
        ]
        for field, text in TLS_OPTIONS.items():
            name = f"--{side}-{field.replace('_', '-')}"
            options.append(click.option(name, type=file, metavar="FILE", help=text.format(side)))
        for option in reversed(options):
            function = option(function)
    return function


@click.command(
    cls=Command,
    examples="""
    kvorum mirror http://etcd1:2379,http://etcd2:2379 n1:7400,n2:7400
    kvorum mirror http://etcd1:2379 n1:7400 --prefix /service/ --once
    kvorum mirror http://etcd1:2379 n1:7400 --verify
    kvorum mirror n1:7400 https://etcd1:2379 --destination-tls-ca ca.pem --overwrite
    """,
)
@click.argument("source")
@click.argument("destination")
@click.option("--prefix", metavar="PREFIX", help="Only keys with this prefix. [all]")
@click.option(
    "--exclude",
    multiple=True,
    metavar="PREFIX",
    help=r"Ignore keys with this prefix on both sides; \xNN stands for a byte. Repeatable.",
)
@click.option("--once", is_flag=True, help="Exit after copying the current keys.")
@click.option("--verify", is_flag=True, help="Only compare; exit with 3 if the sides differ.")
@click.option(
    "--overwrite",
    is_flag=True,
    help="Replace or delete keys that other clients have written to the destination.",
)
@_side_options
@holding_option
def mirror(
    prefix: str | None, exclude: tuple[str, ...], holding: list[Fence] | None, **options: Any
) -> None:
    """SOURCE and DESTINATION are comma-separated endpoints: http://HOST:PORT or https://HOST:PORT
    for etcd, and HOST:PORT for kvorum. Values and leases are copied, but revisions are not. After a
    crash, run the same command again to resume.

    Exits with 3 if the destination has keys that the mirror did not write, and with 7 if another
    mirror takes over. Of the global options, only --timeout, --output and --plaintext apply.
    """
    _check_options(options)
    if prefix == "" and options["overwrite"]:
        raise click.UsageError("--prefix is empty; omit it to overwrite all keys")
    prefix = prefix or ""
    scope = Scope(os.fsencode(prefix), tuple(map(_unescaped, exclude)))
    if scope.prefix not in scope:
        raise click.UsageError(
            f"nothing to copy: all keys with the prefix {prefix!r} are excluded by --exclude or "
            "reserved for internal use; change --prefix or --exclude"
        )
    source, destination = (_side_of(name, options) for name in SIDES)
    if holding and destination.scheme:
        raise click.UsageError("etcd's API cannot fence writes; give HOST:PORT, or omit --holding")
    destination = replace(destination, holding=holding)
    for name in SECURITY_VARIABLES:  # they would send the credentials of one cluster to both
        os.environ.pop(name, None)
    if settings().plaintext:
        os.environ[global_settings.TLS_VARIABLE] = "off"
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # errors are reported by the CLI
    as_json = settings().json

    async def run() -> None:
        async with connected(source, destination, scope) as (origin, target):
            if options["verify"]:
                print_comparison(*await compare(origin, target, scope), as_json=as_json)
                return
            runner = Runner(origin, target, scope, Display(as_json=as_json), once=options["once"])
            await runner.run(overwrite=options["overwrite"])

    asyncio.run(run())


def _check_options(options: Mapping[str, Any]) -> None:
    if options["verify"] and (options["once"] or options["overwrite"]):
        raise click.UsageError(
            "--verify writes nothing, so it cannot be combined with --once or --overwrite"
        )
    chosen = settings()
    for field in ("user", "password_file", *TLS_OPTIONS):
        if getattr(chosen, field) is not None:
            name = field.replace("_", "-")
            raise click.UsageError(
                f"--{name} is ambiguous because a mirror connects to two clusters; "
                f"use --source-{name} or --destination-{name}"
            )
    for field in ("endpoints", "namespace", "transport", "balancing"):
        if getattr(chosen, field) not in (None, False):
            raise click.UsageError(f"--{field} does not apply to this command; omit it")


def _unescaped(word: str) -> bytes:
    escaped = rb"\\x([0-9a-fA-F]{2})"
    return re.sub(escaped, lambda match: bytes([int(match[1], 16)]), os.fsencode(word))


def _side_of(name: str, options: Mapping[str, Any]) -> Side:
    """Return the settings of the "source" or "destination". Prompt for a password if necessary."""
    try:
        scheme, endpoints = parse_endpoints(options[name])
    except ValueError as error:
        raise click.UsageError(f"invalid {name}: {error}") from None
    paths = [str(options[f"{name}_{field}"] or "") for field in TLS_OPTIONS]
    if scheme == "http" and any(paths):
        raise click.UsageError(f"the {name} has TLS options but an http:// URL; write https://")
    try:
        tls = Tls(TlsFiles(*paths)).files if any(paths) or scheme == "https" else None
    except TlsError as error:
        raise click.UsageError(
            f"the TLS options of the {name} cluster are invalid: {error}"
        ) from None
    user = options[f"{name}_user"]
    file = options[f"{name}_password_file"]
    password = None
    if user:
        if not (tls or settings().plaintext or all(map(is_loopback, endpoints))):
            raise click.UsageError(
                f"the password would be sent to the {name} without TLS; give --{name}-tls-ca, or "
                "allow plaintext with --plaintext"
            )
        prompt = f"Password of {user} in the {name}"
        path = None if file is None else str(file)
        password = read_password(path, f"--{name}-password-file", prompt)
    elif user is not None or file is not None:
        raise click.UsageError(f"a password login requires a user name in --{name}-user")
    return Side(name, scheme, endpoints, settings().timeout_seconds, tls, user, password)


def print_comparison(counts: Counter[str], examples: list[Pair], *, as_json: bool) -> None:
    """Print the result of ``--verify``. Raise Stop if any key differs."""
    equal = counts[""]  # the keys without a difference
    differing = counts.total() - equal
    if as_json:
        listed = [
            {**json_field("key", pair.source.key), "difference": pair.difference}
            for pair in examples
        ]
        numbers = {kind: counts[kind] for kind in DIFFERENCES}
        write_json({"equal": equal, **numbers, "examples": listed})
    elif differing:
        for pair in examples:
            write_line(f"{pair.difference}\t{escape(pair.source.key)}")
    else:
        write_line(f"equal: {equal} keys")
    if differing:
        raise Stop(
            Exit.CONFLICT,
            f"{differing} of {counts.total()} keys differ: {counts['missing']} missing in the "
            f"destination, {counts['extra']} extra, {counts['value']} with another value and "
            f"{counts['lease']} with another lease; stop the writers and let the mirror catch up",
        )
