"""Load a Config from flags, the environment, a TOML file and defaults, in that precedence.

Every field of :class:`~kvorum_server.config.Config` is a flag (``--tick-ms``), an environment
variable (``KVORUM_TICK_MS``) and a TOML key (``tick_ms``). The only other option is ``--config``
(``KVORUM_CONFIG``), which names the file. An error is one line that states the source of the value,
the value and what is expected.
"""

import argparse
import dataclasses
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

from kvorum_proto.agreement import PROTOCOLS
from kvorum_proto.files.user_files import decode_text, expand_home
from kvorum_proto.net.endpoints import is_loopback
from kvorum_proto.text.amounts import amount_of, parse_amount, unit_of
from kvorum_proto.text.stray_characters import variable_warnings
from kvorum_server.config import Config, ConfigError
from kvorum_server.etcd_options import etcd_hint
from kvorum_server.initial_cluster import (
    InitialCluster,
    check_name,
    discovery_name,
    parse_addresses,
    split_address,
)

PREFIX = "KVORUM_"
DOTS_MAX = 100
"""Maximum dots in one TOML key. Options are flat, and parsing thousands of levels is slow."""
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
        "KVORUM_FENCING_TOKEN",
        "KVORUM_JOB",
        "KVORUM_NAMESPACE",
        "KVORUM_PASSWORD",
        "KVORUM_PASSWORD_FILE",
        "KVORUM_TLS",
        "KVORUM_TOKEN",
        "KVORUM_TRANSPORT",
        "KVORUM_USER",
    }
)
"""Variables that the client library, the CLI or the build use. A node ignores them."""

GROUPS: Mapping[str, str] = {
    "name": "Identity and cluster",
    "http_listen": "Probes and metrics",
    "tls_certificate": "TLS",
    "audit_log": "Audit",
    "dns_listen": "DNS",
    "tick_ms": "Time",
    "key_bytes_max": "Requests",
    "session_idle_ms": "Sessions",
    "lease_ttl_ms_min": "Leases",
    "transaction_keys_max": "Transactions",
    "log_bytes_max": "Log, checkpoints, snapshots",
    "append_bytes_max": "Replication",
    "history_revisions_max": "State",
    "switch_interval_us": "Process",
}
"""Headings in the help text and the documentation, keyed by the first option of each section."""

CHOICES: Mapping[str, tuple[str, ...]] = {
    "consensus": PROTOCOLS,
    "peer_transport": ("frames", "grpc"),
    "dashboard_editing": ("off", "on"),
    "tls_client_certificates": ("required", "optional"),
    "tls_plain": ("refused", "accepted"),
    "log_level": ("debug", "info", "warning", "error"),
    "log_format": ("console", "json"),
}

_KUBERNETES_VARIABLE = re.compile(
    r"KVORUM_(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT(_\d+_(TCP|UDP)(_(PROTO|PORT|ADDR))?)?)"
)
LISTS = frozenset(
    {
        "initial_cluster",
        "join",
        "queue_metrics_users",
        "http_hosts",
        "tls_user_san",
        "audit_prefixes",
    }
)
"""The options that hold comma-separated items, which a TOML file may also give as an array."""
_ZONE = re.compile(r"([A-Za-z0-9_-]{1,63}\.){0,16}[A-Za-z0-9_-]{1,63}\.?")
_ZONE_LENGTH_MAX = 150
"""This leaves space for subdomains within the DNS limit of 253 characters per name."""


def _check_zone(text: str) -> None:
    if len(text) > _ZONE_LENGTH_MAX or not _ZONE.fullmatch(text):
        raise ConfigError(
            f"the option dns_zone must be a DNS zone name of at most {_ZONE_LENGTH_MAX} "
            "characters, such as kvorum.internal"
        )


_TEXT_CHECKS: Mapping[str, Callable[[str], object]] = {
    "name": check_name,
    "listen": split_address,
    "advertise": split_address,
    "initial_cluster": InitialCluster.parse,
    "join": parse_addresses,
    "discovery_srv": discovery_name,
    "dns_listen": split_address,
    "http_listen": split_address,
    "dns_zone": _check_zone,
}
_OPTIONS: Mapping[str, "dataclasses.Field[object]"] = {
    option.name: option for option in dataclasses.fields(Config)
}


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
    written = {**_from_environment(environment, warn), **_from_flags(arguments)}
    file = written.pop("config", None)
    given = {**_from_file(file), **written} if file else written
    values = {name: _convert(name, entry) for name, entry in given.items()}
    # An explicit limit on the history also limits the history for undo, because its purpose may be
    # to erase secrets.
    if values.get("history_revisions_max"):
        values.setdefault("undo_age_ms", 0)
    elif values.get("history_age_ms"):
        values.setdefault("undo_age_ms", values["history_age_ms"])
    if "data" in values:
        values["data"] = expand_home(str(given["data"].value), warn)
    for name in ("tls_certificate", "tls_key", "tls_ca"):
        if values.get(name):
            values[name] = str(expand_home(str(given[name].value), warn))
    try:
        config = Config(**values)  # type: ignore[arg-type]  # each value has its field's type
        _check_cluster_options(config)
        _check_listeners(config)
        if config.audit_prefixes and not config.audit_log:
            raise ConfigError("audit_prefixes requires audit_log; set audit_log to a file")
    except ConfigError as error:
        raise ConfigError(_with_origins(str(error), given)) from None
    return config


def flag_of(name: str) -> str:
    return "--" + name.replace("_", "-")


def variable_of(name: str) -> str:
    return PREFIX + name.upper()


def default_of(name: str) -> str:
    """Return the default of an option, formatted as a user would write it.

    >>> default_of("log_bytes_max"), default_of("session_idle_ms"), default_of("name")
    ('64MiB', '10min', 'n1')
    """
    default = _OPTIONS[name].default
    if isinstance(default, bool):
        return str(default).lower()
    return amount_of(name, default) if isinstance(default, int) else str(default)


# --- Sources of values ---


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ConfigError(message.removeprefix("argument "))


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
        hint = hint or _suggestion(flag, map(flag_of, [*_OPTIONS, "config"]))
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
    names = {variable_of(name): name for name in [*_OPTIONS, "config"]}
    given: dict[str, _RawValue] = {}
    for warning in variable_warnings(environment, names):
        warn(warning)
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
    path = expand_home(str(file.value), lambda _: None)
    if path.is_file() and path.stat().st_size > FILE_BYTES_MAX:
        raise ConfigError(
            f"{file.origin}: {path} has more than {FILE_BYTES_MAX >> 20} MiB, which is too large "
            "for a configuration file"
        )
    try:
        text = decode_text(path.read_bytes())
        if any(line.partition("=")[0].count(".") > DOTS_MAX for line in text.splitlines()):
            raise RecursionError  # reported below, like deep nesting that the parser detects
        values = tomllib.loads(text.replace("\r\n", "\n").replace("\r", "\n"))
    except OSError as error:
        raise ConfigError(f"{file.origin}: cannot read {path}: {error.strerror}") from None
    except RecursionError:
        raise ConfigError(
            f"{file.origin}: {path} is nested too deeply; put options at the top level"
        ) from None
    except ValueError as error:  # invalid TOML or UTF-8, or a number with thousands of digits
        raise ConfigError(f"{file.origin}: {path} is not TOML: {error}") from None
    for key, value in values.items():
        if isinstance(value, dict):
            raise ConfigError(
                f"[{key}] in {path} is a table, but the configuration file does not support TOML "
                "tables; put options at the top level"
            )
        if key not in _OPTIONS:  # a typo would otherwise leave the default in effect
            hint = etcd_hint(key, value, str) or _suggestion(key, _OPTIONS)
            raise ConfigError(f"{key} in {path} is not an option; {hint}")
    return {key: _RawValue(f"{key} in {path}", value) for key, value in values.items()}


def _suggestion(word: str, candidates: Iterable[str]) -> str:
    names = list(candidates)
    completions = [name for name in names if name.startswith(word)]
    near = completions[0] if len(completions) == 1 else _nearest(word, names)
    return f"did you mean {near}?" if near else "kvorum-server --help lists all options"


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
    if _OPTIONS[name].type is bool:
        return _boolean(name, given)
    if _OPTIONS[name].type is int:
        try:
            return parse_amount(name, str(given.value), _OPTIONS[name].metadata["minimum"])
        except ValueError as error:
            raise given.invalid(str(error)) from None
    if name in LISTS and isinstance(given.value, list):
        if not all(isinstance(item, str) and item and "," not in item for item in given.value):
            raise given.invalid(
                f"each array item of the option {name} must be a non-empty quoted string without "
                "a comma"
            )
        given = _RawValue(given.origin, ",".join(given.value))
    if not isinstance(given.value, str):
        raise given.invalid(f"the option {name} must be a quoted string")
    if _OPTIONS[name].type is Path:
        if not given.value:
            raise given.invalid(f"the option {name} must be a path and cannot be empty")
        return Path(given.value)
    if not given.value and not _OPTIONS[name].default:
        return ""  # an option whose default is empty can be reset without passing the checks
    if name in CHOICES and given.value not in CHOICES[name]:
        raise given.invalid(f"the option {name} must be {' or '.join(CHOICES[name])}")
    if name in _TEXT_CHECKS:
        try:
            _TEXT_CHECKS[name](given.value)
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
            accepts ms, s, min, h, d and w. Examples: 64MiB, 512Mi, 1h30m, 7d.

            Tools for the data directory of a stopped node (each has its own --help):
              kvorum-server verify   check the directory without changing it
              kvorum-server recover  skip an entry, or create a new cluster from one node
              kvorum-server restore  create the directory from a backup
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
    group = general
    for name, option in _OPTIONS.items():
        if name in GROUPS:
            group = parser.add_argument_group(GROUPS[name])
        bare: dict[str, Any] = {"nargs": "?", "const": "true"} if option.type is bool else {}
        group.add_argument(
            flag_of(name), metavar=_placeholder(name), help=_help(name, option), **bare
        )
    return parser


def _placeholder(name: str) -> str:
    if name in CHOICES:
        return "|".join(CHOICES[name])
    if _OPTIONS[name].type is bool:
        return "true|false"
    if _OPTIONS[name].type is int:
        return unit_of(name).upper()
    return "DIRECTORY" if _OPTIONS[name].type is Path else "TEXT"


def _help(name: str, option: "dataclasses.Field[object]") -> str:
    text = str(option.metadata["help"])
    default = default_of(name)
    return (f"{text} [{default}]" if default else text).replace("%", "%%")
