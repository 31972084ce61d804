"""Signed tokens, which authenticate a user to any node after one login.

A token contains the user's numeric id, a number that identifies the current password, and an expiry
time. It is signed with a key that all nodes share. Nodes do not store tokens.

Many of etcd's clients log in only once, so their tokens are renewable.

A token becomes invalid when the password changes, the user is removed, the signing key is replaced
or auth is disabled. Expiry is checked against the catalog's log time, so it does not depend on the
local clock of a node.
"""

import hmac
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass

from kvorum_proto.command_pb2 import TokenRenewal
from kvorum_proto.wire.rules import TOKEN_EXPIRED
from kvorum_server.auth.accounts import AccountTable

_CLAIMS = struct.Struct(">BQQQ")
"""The signed part of a token: its kind, the user's id, the password version and the expiry time."""
_FIXED, _RENEWABLE = 1, 2
"""The first byte of a token."""

RESCUE_NUMBER = 0
"""The id of the built-in rescue user, which has all permissions and is not in the user table. An
operator needs access to a node's disk to create its token, and that access exposes all data anyway.
"""


class InvalidToken(Exception):
    """A login token is invalid or has expired."""


class UnknownToken(InvalidToken):
    """A token seems invalid, but this node may have missed a new signing key or a renewal."""


class NewerToken(InvalidToken):
    """A token proves that this node has missed a change of the accounts."""


@dataclass(frozen=True, slots=True)
class Identity:
    number: int
    name: str
    password_version: int = 0
    """The version of the password used to log in, or 0 for certificate authentication."""


RESCUE = Identity(RESCUE_NUMBER, "(rescue)")


def make_token(
    accounts: AccountTable, identity: Identity, end: int, *, is_renewable: bool = False
) -> str:
    """Return a signed token that expires at the log time `end`."""
    assert accounts.state.token_key, "the token signing key is missing"
    kind = _RENEWABLE if is_renewable else _FIXED
    claims = _CLAIMS.pack(kind, identity.number, identity.password_version, end)
    signature = _sign(accounts.state.token_key, claims)
    return urlsafe_b64encode(claims + signature).rstrip(b"=").decode()


def read_token(accounts: AccountTable, token: str, log_time: int) -> Identity:
    """Return the user that a login token identifies, or raise InvalidToken. The caller must check
    that the returned password version is still current.
    """
    number, password_version, _ = _verify(accounts, token, log_time)
    if number == RESCUE_NUMBER:
        return RESCUE
    name = accounts.name_of(number)
    if number > accounts.state.last_number:
        raise NewerToken("this node does not know the user of the token")
    if name is None:
        raise InvalidToken("the user of the token was removed; log in as another user")
    return Identity(number, name, password_version)


def token_end(accounts: AccountTable, token: str, log_time: int) -> int:
    """Return the log time at which `token` expires. Raise InvalidToken if it is invalid."""
    return _verify(accounts, token, log_time)[2]


def retired_token_end(accounts: AccountTable, token: str) -> int | None:
    """Return the log time at which `token` expires if a retired key has signed it, or else None."""
    for key in accounts.retired_keys:
        if (claims := _signed_claims(key, token)) is not None:
            return _end_of(accounts, claims)
    return None


def is_renewable(token: str) -> bool:
    """Return whether `token` claims to be renewable. Its signature is not verified."""
    return _decode(token).startswith(bytes([_RENEWABLE]))


def due_renewal(
    accounts: AccountTable, token: str, log_time: int, lifetime_ms: int
) -> TokenRenewal | None:
    """Return a renewal if the renewable `token` is valid and past half of its lifetime."""
    try:
        is_due = token_end(accounts, token, log_time) - log_time <= lifetime_ms // 2
    except InvalidToken:
        return None
    claims = _decode(token)[: _CLAIMS.size]
    return TokenRenewal(claims=claims, end=log_time + lifetime_ms) if is_due else None


def _decode(token: str) -> bytes:
    try:
        return urlsafe_b64decode(token + "=" * (-len(token) % 4))  # restore the padding
    except ValueError:  # invalid base64, or a non-ASCII character
        return b""


def _verify(accounts: AccountTable, token: str, log_time: int) -> tuple[int, int, int]:
    """Return the numeric user id, password version and expiry time of a valid login token."""
    claims = _signed_claims(accounts.state.token_key, token)
    if claims is None:
        raise UnknownToken(
            "the token was not issued by this cluster, or its signing key was replaced; log in "
            "again"
        )
    kind, number, password_version, _ = _CLAIMS.unpack(claims)
    end = _end_of(accounts, claims)
    if log_time >= end:
        error = UnknownToken if kind == _RENEWABLE else InvalidToken
        raise error(TOKEN_EXPIRED)
    return number, password_version, end


def _signed_claims(key: bytes, token: str) -> bytes | None:
    """Return the claims of `token` if `key` has signed them, or else None."""
    data = _decode(token)
    claims, signature = data[: _CLAIMS.size], data[_CLAIMS.size :]
    return claims if key and hmac.compare_digest(signature, _sign(key, claims)) else None


def _end_of(accounts: AccountTable, claims: bytes) -> int:
    end: int = _CLAIMS.unpack(claims)[3]
    return max(end, accounts.token_ends.get(claims, 0))


def _sign(key: bytes, claims: bytes) -> bytes:
    return hmac.digest(key, claims, "sha256")
