"""Host and Origin checks for browser requests."""

import pytest
from aiohttp import web

from kvorum_server.api.http.answers import raise_http_error
from kvorum_server.api.http.origins import ForbiddenOrigin, check_origin


@pytest.mark.parametrize(
    ("host", "origin"),
    [
        ("10.0.0.7:7400", ""),
        ("[::1]:7400", "http://[::1]:7400"),
        ("LOCALHOST:7400", "https://localhost:7400"),
        ("db1.example.org.:7400", ""),
        ("db1.example.org", "https://db1.example.org"),
    ],
)
def test_own_host_and_origin_are_accepted(host: str, origin: str) -> None:
    check_origin(host, origin, ["DB1.example.org"])


@pytest.mark.parametrize(
    ("host", "origin"),
    [
        ("", ""),
        ("evil.example", ""),
        ("10.0.0.7.evil.example", ""),
        ("localhost.evil.example:7400", ""),
        ("db1.example.org:7400", "https://db1.example.org:7401"),
        ("db1.example.org", "null"),
        ("[::1", ""),
        ("user@evil.example", ""),
    ],
)
def test_foreign_host_or_origin_is_rejected(host: str, origin: str) -> None:
    with pytest.raises(ForbiddenOrigin):
        check_origin(host, origin, ["db1.example.org"])


def test_rejection_has_json_reason() -> None:
    with pytest.raises(web.HTTPForbidden) as rejection:
        raise_http_error(403, 'no "right"')
    assert rejection.value.text == '{"error": "no \\"right\\""}'
