"""Loading a Config from flags, environment and file, and the error messages."""

import dataclasses
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from kvorum_server.config.errors import ConfigError
from kvorum_server.config.etcd_hints import EQUIVALENTS
from kvorum_server.config.loading import (
    FILE_BYTES_MAX,
    default_of,
    flag_of,
    load,
    unit_of,
    variable_of,
)
from kvorum_server.config.options import MIB, OPTIONS, Config, Group
from tests.kit.docs import ROOT

NAMES = [option.name for option in dataclasses.fields(Config)]


def reason(arguments: Sequence[str], environment: Mapping[str, str] | None = None) -> str:
    """Return the one-line error that loading the options raises."""
    with pytest.raises(ConfigError) as refused:
        load(arguments, environment or {})
    message = str(refused.value)
    assert "\n" not in message
    return message


def write(path: Path, text: str) -> str:
    path.write_text(text, encoding="utf-8")
    return str(path)


def test_no_options_give_default_config() -> None:
    assert load([], {}) == Config()


def test_flag_wins_over_environment_over_file_over_default(tmp_path: Path) -> None:
    file = write(tmp_path / "node.toml", "tick_ms = 11\nsessions_max = 12\nname = 'n9'\n")
    environment = {"KVORUM_TICK_MS": "21", "KVORUM_SESSIONS_MAX": "22"}
    config = load(["--config", file, "--tick-ms", "31"], environment)
    assert (config.tick_ms, config.sessions_max, config.name) == (31, 22, "n9")
    assert config.listen == Config().listen


def test_the_file_may_be_named_by_the_environment_and_the_flag_wins(tmp_path: Path) -> None:
    one = write(tmp_path / "one.toml", "tick_ms = 1\n")
    two = write(tmp_path / "two.toml", "tick_ms = 2\n")
    assert load([], {"KVORUM_CONFIG": one}).tick_ms == 1
    assert load(["--config", two], {"KVORUM_CONFIG": one}).tick_ms == 2


def with_explicit_default(name: str) -> Config:
    undo_ages = {"history_age_ms": Config().history_age_ms, "history_revisions_max": 0}
    return Config(undo_age_ms=undo_ages.get(name, Config().undo_age_ms))


@pytest.mark.parametrize("name", NAMES)
def test_every_option_is_read_from_flag_environment_and_file(name: str, tmp_path: Path) -> None:
    default = str(getattr(Config(), name))
    quoted = default if default.isdigit() else f"'{default}'"
    file = write(tmp_path / "node.toml", f"{name} = {quoted}\n")
    assert load([flag_of(name), default], {}) == with_explicit_default(name)
    assert load([], {variable_of(name): default}) == with_explicit_default(name)
    assert load(["--config", file], {}) == with_explicit_default(name)


@pytest.mark.parametrize("name", NAMES)
def test_displayed_default_is_valid_input(name: str) -> None:
    assert load([flag_of(name), default_of(name)], {}) == with_explicit_default(name)


@pytest.mark.parametrize(
    ("flag", "text", "value"),
    [
        ("--log-bytes-max", "3MiB", 3 * MIB),
        ("--log-bytes-max", "3 MiB", 3 * MIB),
        ("--log-bytes-max", "4096", 4096),
        ("--session-idle-ms", "90s", 90_000),
        ("--session-idle-ms", "2min", 120_000),
        ("--history-age-ms", "1h", 3_600_000),
        ("--history-age-ms", "0", 0),
    ],
)
def test_sizes_and_durations_accept_suffixes(flag: str, text: str, value: int) -> None:
    name = flag.removeprefix("--").replace("-", "_")
    assert getattr(load([flag, text], {}), name) == value


def test_invalid_value_error_has_source_and_remedy(tmp_path: Path) -> None:
    file = write(tmp_path / "node.toml", "sessions_max = 'x'\n")
    expected = "'x'; the option sessions_max must be an integer of at least 1"
    assert reason(["--sessions-max", "x"]) == f"--sessions-max is {expected}"
    assert reason([], {"KVORUM_SESSIONS_MAX": "x"}) == f"KVORUM_SESSIONS_MAX is {expected}"
    assert reason(["--config", file]) == f"sessions_max in {file} is {expected}"


@pytest.mark.parametrize("text", ["", "-1", "0", "1.5", "1e3", "ten", "5 apples", "9" * 5000, "٣"])
def test_invalid_count_is_rejected(text: str) -> None:
    assert "partitions must be an integer of at least 1" in reason(["--partitions", text])


@pytest.mark.parametrize("literal", ["true", "1.5", "[1]", "2026-01-01"])
def test_toml_value_of_wrong_type_is_rejected(literal: str, tmp_path: Path) -> None:
    number = write(tmp_path / "number.toml", f"tick_ms = {literal}\n")
    text = write(tmp_path / "text.toml", f"name = {literal}\n")
    assert "tick_ms must be an integer of at least 1" in reason(["--config", number])
    assert "the option name must be a quoted string" in reason(["--config", text])


def test_size_suffix_on_duration_is_rejected() -> None:
    assert reason(["--tick-ms", "1MiB"]) == (
        "--tick-ms is '1MiB'; the option tick_ms must be an integer of at least 1, optionally "
        "with a unit as in 500ms, 90s, 1h30m or 2d"
    )


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("history_age_ms", "7d", 604_800_000),
        ("history_age_ms", "5m", 300_000),
        ("history_age_ms", "1.5h", 5_400_000),
        ("block_cache_bytes", "64MB", 64_000_000),
        ("block_cache_bytes", "1.5 gb", 1_500_000_000),
        ("block_cache_bytes", "64mib", 64 * MIB),
    ],
)
def test_suffix_works_in_every_source(name: str, text: str, expected: int, tmp_path: Path) -> None:
    file = write(tmp_path / "node.toml", f'{name} = "{text}"\n')
    configs = [
        load([flag_of(name), text], {}),
        load([], {variable_of(name): text}),
        load(["--config", file], {}),
    ]
    assert [getattr(config, name) for config in configs] == [expected] * 3


def test_duration_that_could_mean_months_is_rejected() -> None:
    assert "minutes or months" in reason(["--history-age-ms", "1M"])


@pytest.mark.parametrize("text", ["1.5ms", "2.0"])
def test_fractional_duration_is_rejected(text: str) -> None:
    assert "must be an integer" in reason(["--history-age-ms", text])


def test_toml_array_is_accepted_for_list_options(tmp_path: Path) -> None:
    text = 'initial_cluster = ["n1=a:1", "n2=b:1"]\naudit_prefixes = []\n'
    config = load(["--config", write(tmp_path / "good.toml", text)], {})
    assert (config.initial_cluster, config.audit_prefixes) == ("n1=a:1,n2=b:1", "")
    for items in ('["a,b"]', "[1]", '[""]'):
        file = write(tmp_path / "bad.toml", f"audit_prefixes = {items}\n")
        assert "must be a non-empty quoted string without a comma" in reason(["--config", file])


def test_hint_for_an_option_of_etcd_converts_the_unit(tmp_path: Path) -> None:
    for arguments in (["--election-timeout-ms=5000"], ["--election-timeout", "5000"]):
        flags = re.findall(r"--\S+=\d+", reason(arguments))
        assert load(flags, {}).election_timeout_ms == 5000
    assert "--heartbeat-ticks; the unit is ticks" in reason(["--heartbeat-interval"])
    file = write(tmp_path / "node.toml", "heartbeat-interval = 500\n")
    assert "use heartbeat_ticks=20;" in reason(["--config", file])
    assert "KVORUM_ELECTION_TICKS_MIN=200" in reason([], {"KVORUM_ELECTION_TIMEOUT": "5000"})


def test_migration_guide_has_each_option_of_etcd_with_its_equivalent() -> None:
    rows = (ROOT / "docs/guide/from-etcd.md").read_text("utf-8").splitlines()
    for name, equivalent in EQUIVALENTS.items():
        assert hasattr(Config(), equivalent)
        assert any(flag_of(name) in row and flag_of(equivalent) in row for row in rows), name


def test_unknown_option_error_suggests_closest_match(tmp_path: Path) -> None:
    file = write(tmp_path / "node.toml", "tick-ms = 5\n")
    assert reason(["--tick-m", "5"]) == "--tick-m is not an option; did you mean --tick-ms?"
    assert reason(["--tls-cert=x"]).endswith("did you mean --tls-certificate?")
    assert reason(["--tickms=5"]) == "--tickms is not an option; did you mean --tick-ms?"
    assert reason([], {"KVORUM_TICKMS": "5"}) == (
        "KVORUM_TICKMS is not an option; did you mean KVORUM_TICK_MS?"
    )
    assert reason(["--config", file]) == (
        f"tick-ms in {file} is not an option; did you mean tick_ms?"
    )


def test_unknown_option_without_match_points_to_help() -> None:
    assert reason(["--zzz"]) == "--zzz is not an option; kvorum-server --help lists the options"
    assert reason(["serve"]) == (
        "unexpected argument 'serve': options start with --; kvorum-server --help lists the "
        "options and subcommands"
    )


def test_flag_without_value_is_rejected() -> None:
    assert reason(["--tick-ms"]) == "--tick-ms: expected one argument"


@pytest.mark.parametrize(
    "variable",
    [
        "KVORUM_BALANCING",
        "KVORUM_ENDPOINTS",
        "KVORUM_FENCING_TOKEN",
        "KVORUM_NAMESPACE",
        "KVORUM_TIMEOUT",
        "KVORUM_SERVICE_HOST",
        "KVORUM_SERVICE_PORT_GRPC",
        "KVORUM_PORT",
        "KVORUM_PORT_7400_TCP",
        "KVORUM_PORT_7400_TCP_ADDR",
        "KVORUM_HEADLESS_SERVICE_PORT",
        "PATH",
    ],
)
def test_client_and_kubernetes_variables_are_ignored(variable: str) -> None:
    assert load([], {variable: "tcp://10.0.0.1:7400"}) == Config()


@pytest.mark.parametrize("variable", ["KVORUM_VERSION", "KVORUM_HOME", "KVORUM_BIN", "KVORUM_UID"])
def test_variables_of_an_image_are_ignored_with_a_warning(variable: str) -> None:
    warnings: list[str] = []
    assert load([], {variable: "1.2"}, warnings.append) == Config()
    assert warnings == [f"{variable} is not an option and is ignored"]


@pytest.mark.parametrize(
    ("variable", "suggestion"),
    [
        ("KVORUM_DATA_PATH", "KVORUM_DATA"),
        ("KVORUM_LISTEN_ADDRESS", "KVORUM_LISTEN"),
        ("KVORUM_LOGLEVEL", "KVORUM_LOG_LEVEL"),
        ("KVORUM_CONF", "KVORUM_CONFIG"),
    ],
)
def test_misspelled_variable_is_rejected(variable: str, suggestion: str) -> None:
    assert reason([], {variable: "x"}) == f"{variable} is not an option; did you mean {suggestion}?"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_with_windows_encoding_is_accepted(encoding: str, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes("tick_ms = 11\r\n# Größe\r\nzone = 'süd'\r\n".encode(encoding))
    config = load(["--config", str(file)], {})
    assert (config.tick_ms, config.zone) == (11, "süd")


def test_toml_table_is_rejected(tmp_path: Path) -> None:
    file = write(tmp_path / "node.toml", "[time]\ntick_ms = 5\n")
    assert "put options at the top level" in reason(["--config", file])


def test_missing_or_invalid_file_error_names_file(tmp_path: Path) -> None:
    absent = str(tmp_path / "absent.toml")
    broken = write(tmp_path / "broken.toml", "tick_ms = = 5\n")
    binary = tmp_path / "binary.toml"
    binary.write_bytes(b"\xfe\xfe")
    assert reason(["--config", absent]) == (
        f"--config: cannot read {absent}: No such file or directory"
    )
    assert reason([], {"KVORUM_CONFIG": broken}).startswith(
        f"KVORUM_CONFIG: {broken} is not TOML: "
    )
    assert reason(["--config", str(binary)]) == (
        f"--config: {binary} is not TOML: line 1 is not UTF-8; save the file as UTF-8"
    )


def test_oversized_or_deeply_nested_file_is_rejected(tmp_path: Path) -> None:
    huge = tmp_path / "huge.toml"
    huge.write_bytes(bytes(FILE_BYTES_MAX + 1))
    assert (
        reason(["--config", str(huge)])
        == f"--config: {huge} has more than 1 MiB, which is too large for a configuration file"
    )
    deep = write(tmp_path / "deep.toml", f"tick_ms = {'[' * 5000}{']' * 5000}\n")
    assert reason(["--config", deep]).startswith(f"--config: {deep} is not TOML: ")
    long = write(tmp_path / "long.toml", f"tick_ms = {'9' * 5000}\n")
    assert reason(["--config", long]).startswith(f"--config: {long} is not TOML: ")


@pytest.mark.parametrize("name", [name for name in NAMES if OPTIONS[name].choices])
def test_invalid_choice_is_rejected(name: str) -> None:
    expected = " or ".join(OPTIONS[name].choices)
    assert (
        reason([flag_of(name), "loud"])
        == f"{flag_of(name)} is 'loud'; the option {name} must be {expected}"
    )


@pytest.mark.parametrize("flag", ["--listen", "--name", "--initial-cluster"])
def test_addresses_and_names_are_validated_on_load(flag: str) -> None:
    message = reason([flag, "no place!"])
    assert message.startswith(f"{flag} is 'no place!', which is invalid: ")


def test_options_that_contradict_each_other_are_both_named() -> None:
    message = reason(["--election-ticks-min", "30"], {"KVORUM_ELECTION_TICKS_MAX": "20"})
    assert "election_ticks_max is 20; it must be greater than election_ticks_min (30)" in message
    assert message.endswith("(given: KVORUM_ELECTION_TICKS_MAX, --election-ticks-min)")


def test_name_must_be_in_initial_cluster() -> None:
    cluster = "n1=127.0.0.1:7400,n2=127.0.0.1:7401"
    assert load(["--name", "n2", "--initial-cluster", cluster], {}).name == "n2"
    assert reason(["--name", "n3", "--initial-cluster", cluster]) == (
        "name is 'n3'; it must be one of those in initial_cluster: n1, n2 "
        "(given: --name, --initial-cluster)"
    )


def test_help_explains_all_but_the_advanced_options(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        load(["--help"], {})
    assert ended.value.code == 0
    text = " ".join(capsys.readouterr().out.split())
    for name, option in OPTIONS.items():
        is_shown = option.group is not Group.ADVANCED
        assert (f"{flag_of(name)} " in text) == is_shown
        assert (f"{option.group.value}:" in text) == is_shown
        assert not is_shown or " ".join(option.help.split()[:4]) in text
    assert "[64MiB]" in text


def test_unit_is_derived_from_option_name() -> None:
    units = {name: unit_of(name) for name in NAMES}
    assert units["tick_ms"] == "ms"
    assert units["heartbeat_ticks"] == "ticks"
    assert units["log_bytes_max"] == "bytes"
    assert units["sessions_max"] == "number"


def test_audit_prefixes_with_spaces_after_commas_are_all_audited() -> None:
    config = load(["--audit-log", "a.log", "--audit-prefixes", "billing/, payroll/ ,"], {})
    assert config.audited_prefixes == (b"billing/", b"payroll/", b" payroll/ ")


def test_audit_prefixes_without_audit_log_is_rejected() -> None:
    assert "audit_prefixes requires audit_log" in reason(["--audit-prefixes", "billing/"])


@pytest.mark.parametrize(
    ("arguments", "hours"),
    [
        ("", 168),
        ("--history-age-ms 1h", 1),
        ("--history-revisions-max 1000000", 0),
        ("--history-age-ms 0 --history-revisions-max 0", 168),
        ("--history-revisions-max 5 --undo-age-ms 2h", 2),
    ],
)
def test_explicit_history_limit_also_limits_undo(arguments: str, hours: int) -> None:
    assert load(arguments.split(), {}).undo_age_ms == hours * 3_600_000


@pytest.mark.parametrize("name", ["listen", "http_listen", "dns_listen"])
@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "10.0.0.1", "db1", "localhost.example.org"])
def test_listener_beyond_loopback_needs_tls_or_insecure(name: str, host: str) -> None:
    flags = [flag_of(name), f"{host}:7401"]
    assert f"{name} is {host}:7401, which is not a loopback address" in reason(flags)
    assert "pass --insecure" in reason([*flags, "--insecure=false"], {"KVORUM_INSECURE": "true"})
    assert load(["--insecure", *flags], {}).insecure
    assert not load([*flags, "--tls-certificate=c", "--tls-key=k", "--tls-ca=a"], {}).insecure


@pytest.mark.parametrize("host", ["127.0.0.2", "[::1]", "localhost"])
def test_listener_on_loopback_needs_no_option(host: str) -> None:
    assert load(["--listen", f"{host}:7400"], {}).listen == f"{host}:7400"


def test_boolean_option_is_read_from_file_and_environment(tmp_path: Path) -> None:
    file = write(tmp_path / "node.toml", "insecure = true\n")
    assert load(["--config", file], {}).insecure
    assert load([], {"KVORUM_INSECURE": "1"}).insecure
    assert not load(["--config", file], {"KVORUM_INSECURE": "0"}).insecure
    assert "must be true or false" in reason([], {"KVORUM_INSECURE": "no"})
