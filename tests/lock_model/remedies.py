"""The documented errors of the uses that a lock does not support."""

import re
from contextlib import contextmanager

from kvorum import InvalidRequest, KvorumError, LockLost
from tests.lock_model.violation import Violation, require

REMEDIES = {
    "re-entry": (InvalidRequest, r"'with'"),
    "generator": (InvalidRequest, r"generator"),
    "second acquire": (InvalidRequest, r"permit\(\)|read\(\)"),
    "reused object": (LockLost, r"after 'as'"),
    "release of a block": (InvalidRequest, r"'with'"),
    "nested block": (InvalidRequest, r"after 'as'|reentrant"),
    "own loss": (LockLost, r"release|exit|leave"),
    "not held": (InvalidRequest, r"acquire it"),
    "unknown token": (InvalidRequest, r"acquire\(\)"),
}
"""The class of each error, and a pattern of its remedy."""


def is_documented(result, name):
    error, remedy = REMEDIES[name]
    return isinstance(result, error) and bool(re.search(remedy, str(result)))


def require_documented(result, names):
    """Require the error of one of the `REMEDIES` with these names."""
    is_allowed = any(is_documented(result, name) for name in names)
    require(is_allowed, f"a call has the undocumented result {type(result).__name__}")


@contextmanager
def rejected(name, violation):
    """Require that the block raises the error with this name in `REMEDIES`."""
    try:
        yield
    except KvorumError as error:
        require_documented(error, [name])
    else:
        raise Violation(violation)
