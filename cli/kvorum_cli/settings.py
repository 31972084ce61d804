"""What may stand before or after every verb, and how a verb reaches the cluster.

``kvorum --output json get x`` and ``kvorum get x --output json`` are the same: every command
carries the options of :func:`_global_options`, each of which replaces one field of the
:class:`Settings` kept in the root context, so the later one wins. A verb reads them with
:func:`settings` and calls the cluster through :func:`call`, which opens a client, translates the
errors of the SDK and closes it.

:class:`Verb` and :class:`Verbs` are what click's Command and Group lack: the global options in a
section of their own, examples at the end of the help, and a suggestion for a mistyped verb.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import os
from collections import UserDict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import click

from kvorum_cli.exits import OutputClosed, stop_for
from kvorum_cli.passwords import STANDARD_INPUT, read_password
from kvorum_cli.views.output import write_note
from kvorum_proto.net.endpoints import parse_endpoint
from kvorum_proto.user_files import expand_home

if TYPE_CHECKING:
    from kvorum import TLS, AsyncClient, Balancing, Transport

    _IntegerType = click.ParamType[int]
    _FloatType = click.ParamType[float]
else:
    _IntegerType = _FloatType = click.ParamType  # generic since click 8.5 only

T = TypeVar("T")

INT64_MAX = (1 << 63) - 1
DATA_DEFAULT = "./kvorum-data"
"""What ``kvorum up`` and ``kvorum down`` mean when nobody says where."""
CERTIFICATES_DEFAULT = "./kvorum-certs"
"""Where ``kvorum cert`` makes certificates when nobody says where."""
CA_DAYS_DEFAULT = 3650
DAYS_DEFAULT = 365
"""How long a CA and all other certificates are valid."""
ENDPOINTS_VARIABLE = "KVORUM_ENDPOINTS"
BALANCING_VARIABLE = "KVORUM_BALANCING"
BALANCING = ("sticky", "round_robin", "least_loaded")
"""What the SDK calls the ways to spread requests; the first is the default."""
TRANSPORT_VARIABLE = "KVORUM_TRANSPORT"
TRANSPORTS = ("frames", "grpc")
"""Over what the SDK speaks with nodes; the first is the default."""
TLS_VARIABLES = {
    "tls_ca": "KVORUM_TLS_CA",
    "tls_certificate": "KVORUM_TLS_CERTIFICATE",
    "tls_key": "KVORUM_TLS_KEY",
}
"""By field of the settings, where the SDK looks for the same."""
USER_VARIABLE = "KVORUM_USER"
PASSWORD_VARIABLE = "KVORUM_PASSWORD"
PASSWORD_FILE_VARIABLE = "KVORUM_PASSWORD_FILE"
TOKEN_VARIABLE = "KVORUM_TOKEN"
NAMESPACE_VARIABLE = "KVORUM_NAMESPACE"
TIMEOUT_DEFAULT_SECONDS = 5.0
DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
"""Where ``kvorum up`` starts a cluster, as the SDK has it; importing that would import asyncio."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The global options; None stands for what nobody has said anything about."""

    endpoints: str | None = None
    balancing: str | None = None
    transport: str | None = None
    tls_ca: Path | None = None
    tls_certificate: Path | None = None
    tls_key: Path | None = None
    user: str | None = None
    password_file: Path | None = None
    namespace: str | None = None
    timeout: float | None = None
    output: str = "text"
    color: bool | None = None

    @property
    def json(self) -> bool:
        """Whether the answer is for a program."""
        return self.output == "json"

    @property
    def timeout_seconds(self) -> float:
        """How long to wait for an answer of the cluster."""
        return TIMEOUT_DEFAULT_SECONDS if self.timeout is None else self.timeout

    @property
    def endpoints_or_default(self) -> str:
        """Where the cluster is: option, environment, or the ports of ``kvorum up``."""
        return self.endpoints or os.environ.get(ENDPOINTS_VARIABLE) or DEFAULT_ENDPOINTS

    @property
    def namespace_or_default(self) -> str:
        """Below what all keys and names lie: option or environment; empty: they are as written."""
        given = self.namespace
        return os.environ.get(NAMESPACE_VARIABLE, "") if given is None else given

    @property
    def endpoints_given(self) -> bool:
        """Whether somebody said where the cluster is."""
        return self.endpoints_or_default != DEFAULT_ENDPOINTS

    @property
    def variables(self) -> dict[str, str]:
        """How programs that a verb runs reach the same cluster, and the same keys."""
        paths = {name: getattr(self, field) for field, name in TLS_VARIABLES.items()}
        paths[PASSWORD_FILE_VARIABLE] = self.password_file
        given = {
            name: str(path) if str(path) == STANDARD_INPUT else str(path.absolute())
            for name, path in paths.items()
            if path is not None
        }
        if self.user is not None:
            given[USER_VARIABLE] = self.user
        return {
            ENDPOINTS_VARIABLE: self.endpoints_or_default,
            NAMESPACE_VARIABLE: self.namespace_or_default,
            **given,
        }


def settings() -> Settings:
    """The settings of the verb that runs."""
    root = click.get_current_context().find_root()
    return root.obj if isinstance(root.obj, Settings) else Settings()


def call(
    operation: Callable[[AsyncClient], Awaitable[T]],
    about: str = "",
    *,
    endpoints: str = "",
    tls: TLS | bool | None = None,
) -> T:
    """Runs an operation with a client of the cluster. Raises Stop when it fails.

    ``about`` is what the verb works on, for the line that says why the cluster refused it. The
    cluster is that of the global options unless the verb knows its ``endpoints`` and how it speaks
    ``tls``.
    """
    import asyncio

    from kvorum import KvorumError

    chosen = settings()

    async def run() -> T:
        async with open_client(chosen, endpoints, tls) as client:
            return await operation(client)

    try:
        return asyncio.run(run())
    except KvorumError as error:
        verb = click.get_current_context().command_path.partition(" ")[2]
        subject = f"{verb} {about}".strip()
        raise stop_for(
            error, subject, endpoints_given=bool(endpoints) or chosen.endpoints_given
        ) from None


def open_client(
    chosen: Settings, endpoints: str = "", tls: TLS | bool | None = None
) -> AsyncClient:
    """A client of the cluster that the settings name, or of the one at ``endpoints``."""
    from kvorum import TLS, AsyncClient

    user, password, password_file = login_of(chosen)
    if tls is None:
        paths = tls_paths(chosen)
        tls = TLS(*paths.values()) if any(paths.values()) else False
    balancing = chosen.balancing or os.environ.get(BALANCING_VARIABLE) or BALANCING[0]
    transport = chosen.transport or os.environ.get(TRANSPORT_VARIABLE) or TRANSPORTS[0]
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # what goes wrong is told in our own words
    return AsyncClient(
        endpoints or chosen.endpoints_or_default,
        timeout=chosen.timeout_seconds,
        balancing=cast("Balancing", balancing),  # the client refuses what is none
        transport=cast("Transport", transport),
        tls=tls,
        user=user,
        password=password,
        password_file=password_file,
        namespace=chosen.namespace_or_default or None,
    )


def login_of(chosen: Settings) -> tuple[str | None, str | None, str | None]:
    """Return the user, and its password or password file; prompt for the password if necessary.

    None leaves a value to the environment variables.
    """
    variables = {**os.environ, **chosen.variables}
    user = variables.get(USER_VARIABLE) or None
    is_token = chosen.user is None and bool(variables.get(TOKEN_VARIABLE))
    if user is None or is_token:
        return None, None, None
    file = variables.get(PASSWORD_FILE_VARIABLE)
    has_certificate = chosen.user is None and bool(tls_paths(chosen)["tls_certificate"])
    if file is None and (variables.get(PASSWORD_VARIABLE) or has_certificate):
        return user, None, None
    password = _password_of(user, file)  # an unusable file is a usage error
    if file is not None and file != STANDARD_INPUT and os.path.isfile(os.path.expanduser(file)):
        return user, None, file  # the client reads it again if the password changes
    return user, password, None


@functools.cache
def _password_of(user: str, file: str | None) -> str:
    """Asked for once, however many clients a verb opens."""
    return read_password(file, "--password-file", f"Password of {user}")


def tls_paths(chosen: Settings) -> dict[str, str]:
    """The files for TLS, of options or environment, by field of the settings; empty: none."""
    variables = {**os.environ, **chosen.variables}
    return {field: variables.get(name, "") for field, name in TLS_VARIABLES.items()}


# --- The options ---


def _remember(field: str) -> Callable[[click.Context, click.Parameter, Any], None]:
    def callback(context: click.Context, _parameter: click.Parameter, value: Any) -> None:
        root = context.find_root()
        present = root.obj if isinstance(root.obj, Settings) else Settings()
        root.obj = present if value is None else dataclasses.replace(present, **{field: value})

    return callback


def check_endpoints(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    """Refuses what the SDK would refuse later, as a mistake in the command line."""
    try:
        for endpoint in [] if value is None else value.split(","):
            parse_endpoint(endpoint.strip())
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None
    _remember("endpoints")(context, parameter, value)


def _show_version(context: click.Context, _parameter: click.Parameter, value: bool) -> None:
    if value and not context.resilient_parsing:
        click.echo(f"kvorum {version()}")
        context.exit()


def version() -> str:
    """The version of the installed distribution."""
    from importlib import metadata

    return metadata.version("kvorum")


@functools.cache
def _global_options() -> tuple[click.Parameter, ...]:
    """Those of all verbs, which share them: making them takes longer than the rest of a verb."""
    return (
        click.Option(
            ["--endpoints"],
            metavar="HOST:PORT,...",
            expose_value=False,
            callback=check_endpoints,
            help="Nodes of the cluster, or dns:///NAME:PORT, or srv:///NAME; also "
            f"{ENDPOINTS_VARIABLE}. [{DEFAULT_ENDPOINTS}]",
        ),
        click.Option(
            ["--balancing"],
            type=click.Choice(BALANCING),
            expose_value=False,
            callback=_remember("balancing"),
            help="Who serves watches and reads that may be stale: one node until it fails, all in "
            f"turn, or the least loaded; also {BALANCING_VARIABLE}. [{BALANCING[0]}]",
        ),
        click.Option(
            ["--transport"],
            type=click.Choice(TRANSPORTS),
            expose_value=False,
            callback=_remember("transport"),
            help="How to reach nodes: grpc where only HTTP/2 gets through; also "
            f"{TRANSPORT_VARIABLE}. [{TRANSPORTS[0]}]",
        ),
        *_tls_options(),
        *_login_options(),
        _namespace_option(),
        _timeout_option(),
        click.Option(
            ["--output", "-o"],
            type=click.Choice(["text", "json"]),
            expose_value=False,
            callback=_remember("output"),
            help="text for people, json for programs: one object. [text]",
        ),
        click.Option(
            ["--color/--no-color"],
            default=None,
            expose_value=False,
            callback=_remember("color"),
            help="Colours in tables. [on terminals, unless NO_COLOR is set]",
        ),
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_show_version,
            help="Show the version and stop.",
        ),
    )


def _login_options() -> list[click.Parameter]:
    return [
        click.Option(
            ["--user"],
            metavar="NAME",
            expose_value=False,
            callback=_remember("user"),
            help="Who you are, where no certificate tells; the password is asked for. Also "
            f"{USER_VARIABLE}.",
        ),
        click.Option(
            ["--password-file"],
            type=UserPath(),
            metavar="FILE",
            expose_value=False,
            callback=_remember("password_file"),
            help=f"A file that holds your password and no more; also {PASSWORD_FILE_VARIABLE}.",
        ),
    ]


def _namespace_option() -> click.Parameter:
    return click.Option(
        ["--namespace"],
        metavar="NAME",
        expose_value=False,
        callback=_remember("namespace"),
        help=f"Every key and every name means one below NAME/; also {NAMESPACE_VARIABLE}. [none]",
    )


def _timeout_option() -> click.Parameter:
    return click.Option(
        ["--timeout"],
        type=Seconds(),
        metavar="SECONDS",
        expose_value=False,
        callback=_remember("timeout"),
        help="How long to wait for each answer of the cluster. [5]",
    )


def _tls_options() -> list[click.Parameter]:
    return [
        click.Option(
            ["--" + field.replace("_", "-")],
            type=UserPath(exists=True, dir_okay=False, path_type=Path),
            metavar="FILE",
            expose_value=False,
            callback=_remember(field),
            help=f"{what}; also {TLS_VARIABLES[field]}.",
        )
        for field, what in (
            ("tls_ca", "Speak TLS, with nodes that this CA has signed"),
            ("tls_certificate", "Who you are, for a cluster that asks"),
            ("tls_key", "The key of that certificate"),
        )
    ]


class UserPath(click.Path):
    """A path; ``~`` is the home directory also behind ``--data=``, where shells let it be."""

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> Any:
        """The Path of a word."""
        return super().convert(expand_home(value, write_note), parameter, context)


# --- Commands ---


class Number(_IntegerType):
    """An integer within bounds, both included."""

    name = "integer"

    def __init__(self, least: int, most: int = INT64_MAX) -> None:
        self.least = least
        self.most = most

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> int:
        """The number of a word."""
        try:
            number = int(value)
        except ValueError:
            self.fail(f"{value!r} is not an integer", parameter, context)
        if not self.least <= number <= self.most:
            small = self.least >= 0 and self.most == INT64_MAX and number < self.least
            bounds = f"at least {self.least}" if small else f"from {self.least} to {self.most}"
            self.fail(f"{number} must be {bounds}", parameter, context)
        return number


class Seconds(_FloatType):
    """A time: more than 0 seconds, unless ``zero`` is allowed, and at most ``most``."""

    name = "seconds"

    def __init__(self, most: float = math.inf, *, zero: bool = False) -> None:
        self.most = most
        self.zero = zero

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> float:
        """The number of a word."""
        try:
            seconds = float(value)
        except ValueError:
            self.fail(f"{value!r} is not a number", parameter, context)
        if not (0 < seconds < math.inf or (self.zero and seconds == 0)):
            bound = "at least 0" if self.zero else "more than 0"
            self.fail(f"{seconds:g} must be {bound} seconds", parameter, context)
        if seconds > self.most:
            self.fail(f"{seconds:g} must be at most {self.most:g} seconds", parameter, context)
        return seconds


class Verb(click.Command):
    """A command with global options and examples."""

    def __init__(self, *args: Any, examples: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.examples = examples
        self.global_options = _global_options()
        self.params.extend(self.global_options)

    def format_options(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """The options of the verb, then those of all verbs."""
        _format_options(self, self.global_options, context, formatter)

    def format_epilog(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """The examples, line by line as they are written."""
        if self.examples:
            with formatter.section("Examples"):
                for line in self.examples.strip().splitlines():
                    formatter.write(f"{'':{formatter.current_indent}}{line.strip()}\n")


class VerbsOnDemand(UserDict[str, Any]):
    """The verbs of a group, each imported when it is asked for: a command line has one of them.

    It begins with the module of each verb, where that is a function of the same name.
    """

    def __getitem__(self, name: str) -> click.Command:
        verb = super().__getitem__(name)
        if isinstance(verb, str):
            verb = self.data[name] = getattr(import_module(verb), name)
        return cast("click.Command", verb)


class Verbs(click.Group):
    """A group of verbs with global options; knows what a mistyped one was meant to be."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs = {"subcommand_metavar": "VERB ...", **kwargs}
        super().__init__(*args, **{"invoke_without_command": True, **kwargs})
        self.global_options = _global_options()
        self.params.extend(self.global_options)

    def make_context(self, *args: Any, **kwargs: Any) -> click.Context:
        """Parses, perhaps prints help; a reader that goes away is told to ``main``, not click."""
        try:
            return super().make_context(*args, **kwargs)
        except BrokenPipeError:
            raise OutputClosed from None

    def invoke(self, context: click.Context) -> Any:
        """Runs the verb; the same for its reader."""
        try:
            return super().invoke(context)
        except BrokenPipeError:
            raise OutputClosed from None

    def list_commands(self, _context: click.Context) -> list[str]:
        """In the order in which they were added."""
        return list(self.commands)

    def format_options(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """The verbs, then the options."""
        self.format_commands(context, formatter)
        _format_options(self, self.global_options, context, formatter)

    def resolve_command(
        self, context: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """The verb; a mistyped one is a usage error that suggests the nearest."""
        word = args[0]
        if word in self.commands or word.startswith("-") or context.resilient_parsing:
            return super().resolve_command(context, args)
        import difflib

        near = difflib.get_close_matches(word, self.commands, n=2, cutoff=0.5)
        suggestion = f"; did you mean {' or '.join(map(repr, near))}?" if near else ""
        raise click.UsageError(f"there is no verb {word!r}{suggestion}", context)


def show_help_without_verb(context: click.Context) -> None:
    """What a group does by itself: with a verb nothing, without one it explains itself."""
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


def _format_options(
    command: click.Command,
    global_options: tuple[click.Parameter, ...],
    context: click.Context,
    formatter: click.HelpFormatter,
) -> None:
    sections: tuple[tuple[str, Sequence[click.Parameter]], ...] = (
        ("Options", [p for p in command.get_params(context) if p not in global_options]),
        ("Global options", global_options),
    )
    for title, parameters in sections:
        options = (one for one in parameters if isinstance(one, click.Option))
        records = [record for one in options if (record := one.get_help_record(context))]
        if records:
            with formatter.section(title):
                formatter.write_dl(records)
