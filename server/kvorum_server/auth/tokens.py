"""Tokens: what a user shows on each new connection after one login, on whatever node.

A token names the user, the password that was checked and an end, signed with a key that only the
catalog has. So no node has to remember it, and it is void as soon as the password is another one,
the user is gone, or rights have ceased to count. The end is a log time of the catalog, which all
nodes know alike whatever their clocks say.
"""

import hmac
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass

from kvorum_server.auth.accounts import AccountTable

_CLAIMS = struct.Struct(">BQQQ")
_FORMAT = 1
_SIGNATURE_BYTES = 32

RESCUE_NUMBER = 0
"""Of a user who may do everything and stands in no table: who has a node's disk has the cluster."""


class TokenRefused(Exception):
    """The token is worth nothing, or not any more; the message says why."""


@dataclass(frozen=True, slots=True)
class Identity:
    """Who is at the other end, as it has proved."""

    number: int
    """The user's."""
    name: str
    password_version: int = 0
    """Of the password that it gave; 0: a certificate has proved it."""


RESCUE = Identity(RESCUE_NUMBER, "(rescue)")


def make_token(accounts: AccountTable, identity: Identity, end: int) -> str:
    """A token for a user, good until a log time of the catalog, milliseconds."""
    assert accounts.state.token_key, "there is a key as soon as rights count"
    claims = _CLAIMS.pack(_FORMAT, identity.number, identity.password_version, end)
    return urlsafe_b64encode(claims + _sign(accounts, claims)).rstrip(b"=").decode()


def read_token(accounts: AccountTable, token: str, log_time: int) -> Identity:
    """Who shows a token. Raises TokenRefused."""
    number, password_version, _ = _verify(accounts, token, log_time)
    if number == RESCUE_NUMBER:
        return RESCUE
    name = accounts.name_of(number)
    if name is None:
        raise TokenRefused("the user of the token was removed")
    return Identity(number, name, password_version)


def token_end(accounts: AccountTable, token: str, log_time: int) -> int:
    """Return the log time at which a valid token expires. Raise TokenRefused."""
    return _verify(accounts, token, log_time)[2]


def _verify(accounts: AccountTable, token: str, log_time: int) -> tuple[int, int, int]:
    """Return the user number, password version and expiry time of a valid token."""
    try:
        data = urlsafe_b64decode(token + "=" * (-len(token) % 4))
    except ValueError:  # binascii's, or a character that is not ASCII
        data = b""
    claims, signature = data[: _CLAIMS.size], data[_CLAIMS.size :]
    key = accounts.state.token_key
    if not key or not hmac.compare_digest(signature, _sign(accounts, claims)):
        raise TokenRefused("the token is not of this cluster, or its signing key was replaced")
    _, number, password_version, end = _CLAIMS.unpack(claims)
    if log_time >= end:
        raise TokenRefused("the token has expired: log in again")
    return number, password_version, end


def _sign(accounts: AccountTable, claims: bytes) -> bytes:
    return hmac.digest(accounts.state.token_key, claims, "sha256")
