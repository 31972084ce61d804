"""CI must not pass without the compatibility tests."""

import pytest

from tests.integration.support.released import Release, installed


@pytest.mark.parametrize(("ci", "outcome"), [("true", "Failed"), ("", "Skipped")])
def test_missing_release_fails_only_in_ci(
    ci: str, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CI", ci)
    with pytest.raises(BaseException, match="git fetch --unshallow") as raised:
        installed(Release("0.0.0", "f" * 40, 1))
    assert raised.typename == outcome
