"""Reads keys and options from the URL of a REST request, without losing any bytes."""

import re
from collections.abc import Collection
from urllib.parse import unquote_to_bytes

from kvorum import InvalidRequest
from kvorum_server.api.backend.sdk import INT64_MAX


def percent_decode(text: str) -> bytes:
    r"""Decode the ``%XX`` escapes in `text`, or raise InvalidRequest if one is malformed.

    >>> percent_decode("a%2F%ff+")
    b'a/\xff+'
    """
    if malformed := re.search("%(?![0-9A-Fa-f]{2}).{0,2}", text):
        raise InvalidRequest(
            f"the URL contains the invalid escape {malformed[0]!r}; write a percent sign as %25"
        )
    return unquote_to_bytes(text.encode(errors="surrogateescape"))


def proxy_prefix(header: str) -> str:
    """Return the path in an X-Forwarded-Prefix header, or "" if it is not a plain path.

    >>> proxy_prefix("/tools/kvorum/"), proxy_prefix("//other.example")
    ('/tools/kvorum', '')
    """
    return header.rstrip("/") if re.fullmatch(r"(/[\w.~%:@+-]+)+/?", header, re.ASCII) else ""


class Parameters:
    """The parameters in the percent-encoded query string `query`.

    Raise InvalidRequest for a parameter that is repeated or is not in `allowed`.
    """

    def __init__(self, query: str, allowed: Collection[str]) -> None:
        self._values: dict[str, bytes] = {}
        for field in filter(None, query.replace("+", " ").split("&")):
            encoded_name, _, value = field.partition("=")
            name = percent_decode(encoded_name).decode(errors="replace")
            if name not in allowed:
                remedy = f"use {', '.join(allowed)}" if allowed else "this request accepts none"
                raise InvalidRequest(
                    f"unknown query parameter {name[:40]!r}; {remedy} (in a key, write ? as %3F)"
                )
            if name in self._values:
                raise InvalidRequest(f"the query parameter {name} is repeated; give it only once")
            self._values[name] = percent_decode(value)

    def key(self, name: str) -> bytes | None:
        return self._values.get(name)

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def flag(self, name: str) -> bool:
        """Return the boolean parameter `name`. A parameter without a value is true."""
        value = self._values.get(name)
        if value is None:
            return False
        if value not in (b"", b"true", b"false"):
            raise self._invalid(name, f"the query parameter {name} must be true or false")
        return value != b"false"

    def integer(self, name: str, default: int = 0, maximum: int = INT64_MAX) -> int:
        value = self._values.get(name)
        if value is None:
            return default
        if not (re.fullmatch(rb"\d{1,19}", value) and 1 <= int(value) <= maximum):
            raise self._invalid(
                name, f"the query parameter {name} must be an integer from 1 to {maximum}"
            )
        return int(value)

    def seconds(self, name: str) -> float | None:
        value = self._values.get(name)
        if value is not None and not re.fullmatch(rb"\d{1,15}(\.\d+)?", value):
            raise self._invalid(
                name, f"the query parameter {name} must be a number of seconds, such as 30 or 1.5"
            )
        return None if value is None else float(value)

    def _invalid(self, name: str, requirement: str) -> InvalidRequest:
        value = self._values[name][:40].decode(errors="replace")
        return InvalidRequest(f"{requirement}, but it is {value!r}")
