"""Load a Config from flags, the environment, a TOML file and defaults, in that precedence.

Every field of ``Config`` is a flag (``--tick-ms``), an environment variable (``KVORUM_TICK_MS``)
and a TOML key (``tick_ms``). The only other option is ``--config`` (``KVORUM_CONFIG``), which names
the file. An error is one line that states the source of the value, the value and what is expected.
"""

import argparse
import difflib
import itertools
import re
import textwrap
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any, NoReturn

from kvorum_proto.files.user_files import data_directory, decode_text, expand_home
from kvorum_proto.net.endpoints import is_loopback
from kvorum_proto.text.amounts import amount_of, parse_amount, unit_of
from kvorum_proto.text.stray_characters import check_stray_characters
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.etcd_hints import etcd_hint
from kvorum_server.config.initial_cluster import (
    InitialCluster,
)
from kvorum_server.config.options import OPTIONS, Config, Group

PREFIX = "KVORUM_"
FILE_BYTES_MAX = 1 << 20
"""Maximum size of the TOML file. A larger file is not a configuration and is slow to parse."""

CLIENT_VARIABLES = frozenset(
    {
        "KVORUM_BALANCING",
        "KVORUM_COMPILE",
        "KVORUM_DELIVERIES",
        "KVORUM_ENDPOINTS",
        "KVORUM_EVENT_KEY",
        "KVORUM_EVENT_KIND",
        "KVORUM_EVENT_REVISION",
        "KVORUM_FENCES",
        "KVORUM_FENCE_MARKERS",
        "KVORUM_FENCING_TOKEN",
        "KVORUM_JOB",
        "KVORUM_JOB_GROUP",
        "KVORUM_NAMESPACE",
        "KVORUM_PASSWORD",
        "KVORUM_PASSWORD_FILE",
        "KVORUM_TIMEOUT",
        "KVORUM_TLS",
        "KVORUM_TOKEN",
        "KVORUM_TRANSPORT",
        "KVORUM_USER",
    }
)
"""Variables that the client library, the CLI or the build use. A node ignores them."""

_KUBERNETES_VARIABLE = re.compile(
    r"KVORUM_(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT(_\d+_(TCP|UDP)(_(PROTO|PORT|ADDR))?)?)"
)


@dataclass(frozen=True, slots=True)
class _RawValue:
    """A value before validation. ``origin`` describes where it was set, for error messages."""

    origin: str
    value: object

    def invalid(self, problem: str) -> ConfigError:
        return ConfigError(f"{self.origin} is {self.value!r}; {problem}")


def load(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    warn: Callable[[str], object] = lambda _: None,
) -> Config:
    """Return the Config for the command line (without the program name) and the environment.

    Raise :class:`ConfigError` for an invalid option. `warn` is called for each problem that does
    not prevent startup. ``--help`` and ``--version`` print and raise ``SystemExit(0)``.

    >>> load(["--tick-ms", "10"], {"KVORUM_TICK_MS": "50", "KVORUM_LOG_BYTES_MAX": "1GiB"}).tick_ms
    10
    """
    given = _from_all_sources(arguments, environment, warn)
    values = {name: _convert(name, entry) for name, entry in given.items()}
    # An explicit limit on the history also limits the history for undo, because its purpose may be
    # to erase secrets.
    if values.get("history_revisions_max"):
        values.setdefault("undo_age_ms", 0)
    elif values.get("history_age_ms"):
        values.setdefault("undo_age_ms", values["history_age_ms"])
    for name in ("tls_certificate", "tls_key", "tls_ca"):
        if values.get(name):
            values[name] = str(expand_home(str(given[name].value)))
    try:
        config = Config(**values)  # type: ignore[arg-type]  # each value has its field's type
        _check_cluster_options(config)
        _check_listeners(config)
        if config.audit_prefixes and not config.audit_log:
            raise ConfigError("audit_prefixes requires audit_log; set audit_log to a file")
    except ConfigError as error:
        raise ConfigError(_with_origins(str(error), given)) from None
    return config


def given_options(
    names: Iterable[str], arguments: Sequence[str], environment: Mapping[str, str]
) -> dict[str, Any]:
    """Return those of the options `names` that a source sets, with the precedence of `load`.

    Other options are not validated, because a tool may lack the node's flags, and may have a
    client's ``KVORUM_TLS_*`` variables.
    """
    given = _from_all_sources(arguments, environment, lambda _: None)
    return {name: _convert(name, given[name]) for name in names if name in given}


def flag_of(name: str) -> str:
    return "--" + name.replace("_", "-")


def variable_of(name: str) -> str:
    return PREFIX + name.upper()


def default_of(name: str) -> str:
    """Return the default of an option, formatted as a user would write it.

    >>> default_of("log_bytes_max"), default_of("session_idle_ms"), default_of("name")
    ('64MiB', '10min', 'n1')
    """
    default = OPTIONS[name].default
    if isinstance(default, bool):
        return str(default).lower()
    return amount_of(name, default) if isinstance(default, int) else str(default)


# --- Sources of values ---


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ConfigError(message.removeprefix("argument "))


def _from_all_sources(
    arguments: Sequence[str], environment: Mapping[str, str], warn: Callable[[str], object]
) -> dict[str, _RawValue]:
    written = {**_from_environment(environment, warn), **_from_flags(arguments)}
    file = written.pop("config", None)
    return {**_from_file(file), **written} if file else written


def _from_flags(arguments: Sequence[str]) -> dict[str, _RawValue]:
    known, unknown = _parser().parse_known_args(arguments)
    for argument, following in itertools.pairwise([*unknown, ""]):
        if not argument.startswith("-"):
            raise ConfigError(
                f"unexpected argument {argument!r}: options start with --; kvorum-server --help "
                "lists the options and subcommands"
            )
        flag, _, value = argument.partition("=")
        hint = etcd_hint(flag.lstrip("-"), value or following, flag_of)
        hint = hint or _suggestion(flag, map(flag_of, [*OPTIONS, "config"]))
        raise ConfigError(f"{flag} is not an option; {hint}")
    return {name: _RawValue(flag_of(name), value) for name, value in vars(known).items()}


def _from_environment(
    environment: Mapping[str, str], warn: Callable[[str], object]
) -> dict[str, _RawValue]:
    """Return the options that are set in `environment`.

    A ``KVORUM_`` variable may belong to other software, such as the ``KVORUM_VERSION`` of an image.
    An unknown variable is therefore an error only if it resembles an option; otherwise it causes a
    warning. Client variables are ignored silently, as are those that Kubernetes sets for a service
    called ``kvorum`` (such as ``KVORUM_PORT_7400_TCP``).
    """
    names = {variable_of(name): name for name in [*OPTIONS, "config"]}
    given: dict[str, _RawValue] = {}
    for variable, value in environment.items():
        if variable in names:
            given[names[variable]] = _RawValue(variable, value)
        elif (
            variable.startswith(PREFIX)
            and variable not in CLIENT_VARIABLES
            and not _KUBERNETES_VARIABLE.fullmatch(variable)
        ):
            word = variable.removeprefix(PREFIX).lower()
            near = _nearest(word, names.values())
            hint = etcd_hint(word, value, variable_of)
            if near:
                hint = hint or f"did you mean {variable_of(near)}?"
                raise ConfigError(f"{variable} is not an option; {hint}")
            warn(f"{variable} is not an option and is ignored" + (f"; {hint}" if hint else ""))
    return given


def _from_file(file: _RawValue) -> dict[str, _RawValue]:
    path = expand_home(str(file.value))
    if path.is_file() and path.stat().st_size > FILE_BYTES_MAX:
        raise ConfigError(
            f"{file.origin}: {path} has more than {FILE_BYTES_MAX >> 20} MiB, which is too large "
            "for a configuration file"
        )
    try:
        values = tomllib.loads(decode_text(path.read_bytes()))
    except OSError as error:
        raise ConfigError(f"{file.origin}: cannot read {path}: {error.strerror}") from None
    except (RecursionError, ValueError) as error:
        raise ConfigError(f"{file.origin}: {path} is not TOML: {error}") from None
    for key, value in values.items():
        if isinstance(value, dict):
            raise ConfigError(
                f"[{key}] in {path} is a table, but the configuration file does not support TOML "
                "tables; put options at the top level"
            )
        if key not in OPTIONS:  # a typo would otherwise leave the default in effect
            hint = etcd_hint(key, value, str) or _suggestion(key, OPTIONS)
            raise ConfigError(f"{key} in {path} is not an option; {hint}")
    return {key: _RawValue(f"{key} in {path}", value) for key, value in values.items()}


def _suggestion(word: str, candidates: Iterable[str]) -> str:
    names = list(candidates)
    completions = [name for name in names if name.startswith(word)]
    near = completions[0] if len(completions) == 1 else _nearest(word, names)
    return f"did you mean {near}?" if near else "kvorum-server --help lists the options"


def _nearest(word: str, candidates: Iterable[str]) -> str | None:
    """Return the most similar candidate, or None. ``datta`` and ``data_dir`` match ``data``."""
    names = list(candidates)
    near = difflib.get_close_matches(word, names, n=1, cutoff=0.7)
    if near:
        return near[0]
    return next((name for name in names if re.match(rf"{name}[_-]", word)), None)


# --- Conversion and validation ---


def _convert(name: str, given: _RawValue) -> int | str | Path:
    """Convert `given` to the type of the option `name`. Raise ConfigError if the value is invalid.

    Environment variables in paths are not expanded.
    """
    option = OPTIONS[name]
    if isinstance(option.default, bool):
        return _boolean(name, given)
    if option.minimum is not None:
        try:
            return parse_amount(name, str(given.value), option.minimum)
        except ValueError as error:
            raise given.invalid(str(error)) from None
    if option.is_list and isinstance(given.value, list):
        if not all(isinstance(item, str) and item and "," not in item for item in given.value):
            raise given.invalid(
                f"each array item of the option {name} must be a non-empty quoted string without "
                "a comma"
            )
        given = _RawValue(given.origin, ",".join(given.value))
    if not isinstance(given.value, str):
        raise given.invalid(f"the option {name} must be a quoted string")
    # Other options have a syntax that rejects or ignores stray characters.
    is_free_text = not (option.check or option.choices or option.is_list)
    if is_free_text and given.origin == variable_of(name):
        try:
            check_stray_characters(given.origin, given.value)
        except ValueError as error:
            raise ConfigError(f"{error}, or pass {flag_of(name)}") from None
    if isinstance(option.default, Path):
        if not given.value:
            raise given.invalid(f"the option {name} must be a path and cannot be empty")
        try:
            return data_directory(given.value)
        except ValueError as error:
            raise ConfigError(f"{given.origin}: {error}") from None
    if not given.value and not option.default:
        return ""  # an option whose default is empty can be reset without passing the checks
    if option.choices and given.value not in option.choices:
        raise given.invalid(f"the option {name} must be {' or '.join(option.choices)}")
    if option.check is not None:
        try:
            option.check(given.value)
        except ConfigError as error:
            raise ConfigError(
                f"{given.origin} is {given.value!r}, which is invalid: {error}"
            ) from None
    return given.value


def _boolean(name: str, given: _RawValue) -> bool:
    text = str(given.value).lower()
    if text not in ("true", "1", "false", "0"):
        raise given.invalid(f"the option {name} must be true or false")
    return text in ("true", "1")


def _check_listeners(config: Config) -> None:
    if config.tls_certificate or config.insecure:
        return
    for name in ("listen", "http_listen", "dns_listen"):
        address = getattr(config, name)
        if address and not is_loopback(address):
            raise ConfigError(
                f"{name} is {address}, which is not a loopback address, so the node would serve "
                "any client on the network; set tls_certificate, tls_key and tls_ca, or on a "
                f"trusted network pass --insecure or set {variable_of('insecure')}=true"
            )


def _check_cluster_options(config: Config) -> None:
    for other in ("initial_cluster", "join"):
        if config.discovery_srv and getattr(config, other):
            raise ConfigError(f"discovery_srv cannot be combined with {other}; remove one of them")
    if not config.initial_cluster or config.join:
        return
    names = InitialCluster.parse(config.initial_cluster).addresses
    if config.name not in names:
        raise ConfigError(
            f"name is {config.name!r}; it must be one of those in initial_cluster: "
            + ", ".join(names)
        )


def _with_origins(message: str, given: Mapping[str, _RawValue]) -> str:
    origins = [entry.origin for name, entry in given.items() if re.search(rf"\b{name}\b", message)]
    return f"{message} (given: {', '.join(origins)})" if origins else message


# --- The help text ---


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="kvorum-server",
        usage="kvorum-server [--option value ...]",
        description="Run one node of a kvorum cluster. `kvorum up` starts a local cluster.",
        epilog=textwrap.dedent(f"""\
            Every option is also an environment variable ({variable_of("tick_ms")}=25) and a
            key of the TOML file (tick_ms = 25). Flags override the environment, which
            overrides the file. Defaults are shown in brackets. BYTES accepts the suffixes
            KiB to TiB or Ki to Ti (powers of 1024) and kB to TB (powers of 1000); MS
            accepts ms, s, min, h, d and w. Examples: 64MiB, 512Mi, 1h30m, 7d. The
            manual also lists advanced options, which rarely need a change.

            To run a node under systemd, with a file from `kvorum cluster create`:
              kvorum-server install FILE

            Tools for the data directory of a stopped node (each has its own --help):
              kvorum-server verify   check the directory without changing it
              kvorum-server reset    move the data aside, to receive that of a restored node
              kvorum-server recover  skip an entry, or create a new cluster from one node
              kvorum-server token    create a token when all credentials are lost"""),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
        allow_abbrev=False,
        add_help=False,
    )
    general = parser.add_argument_group("General")
    general.add_argument("--help", "-h", action="help", help="Show this help and exit.")
    general.add_argument(
        "--version",
        action="version",
        version=f"kvorum-server {metadata.version('kvorum')}",
        help="Show the version and exit.",
    )
    general.add_argument("--config", metavar="FILE", help="Read options from a TOML file.")
    headings = {group: parser.add_argument_group(group.value) for group in Group}
    for name, option in OPTIONS.items():
        is_flag = isinstance(option.default, bool)
        bare: dict[str, Any] = {"nargs": "?", "const": "true"} if is_flag else {}
        text = argparse.SUPPRESS if option.group is Group.ADVANCED else _help(name)
        headings[option.group].add_argument(
            flag_of(name), metavar=_placeholder(name), help=text, **bare
        )
    return parser


def _placeholder(name: str) -> str:
    option = OPTIONS[name]
    if option.choices:
        return "|".join(option.choices)
    if isinstance(option.default, bool):
        return "true|false"
    if isinstance(option.default, int):
        return unit_of(name).upper()
    return "DIRECTORY" if isinstance(option.default, Path) else "TEXT"


def _help(name: str) -> str:
    text, default = OPTIONS[name].help, default_of(name)
    return (f"{text} [{default}]" if default else text).replace("%", "%%")
