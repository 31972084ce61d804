"""How the CLI combines login options and environment variables."""

from pathlib import Path

import click
import pytest

from kvorum_cli.calls import login_of
from kvorum_cli.settings import Settings, tls_paths


@pytest.mark.parametrize(
    ("chosen", "reason"),
    [
        (Settings(user=""), "--user is empty"),
        (Settings(password_file=Path("pw")), "requires --user"),
    ],
)
def test_login_options_without_a_user_name_are_rejected(chosen: Settings, reason: str) -> None:
    with pytest.raises(click.UsageError, match=reason):
        login_of(chosen)


def test_password_file_variable_that_is_empty_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_PASSWORD", "secret")
    monkeypatch.setenv("KVORUM_PASSWORD_FILE", "")
    assert login_of(Settings(user="dan")) == ("dan", None, None)


def test_user_option_with_a_token_variable_overrides_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_PASSWORD", "secret")
    monkeypatch.setenv("KVORUM_TOKEN", "token")
    assert login_of(Settings(user="dan"))[0] == "dan"
    assert Settings(user="dan").variables["KVORUM_TOKEN"] == "", "also in child processes"


def test_tls_variable_with_a_tilde_is_expanded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_TLS_CERTIFICATE", "~/dan.pem")
    assert tls_paths(Settings())["tls_certificate"] == str(Path.home() / "dan.pem")
