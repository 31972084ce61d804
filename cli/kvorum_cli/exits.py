"""Exit codes and their one-line error messages.

Both are part of the interface; ``docs/reference/cli.md`` lists the codes. A command that fails
raises :class:`Stop`. ``sdk_errors`` converts the SDK errors that a command does not handle.
"""

import sys
from enum import IntEnum

DIED_BY_SIGNAL = 128
"""Added to a signal number to form the exit code, as in a shell."""

ARCHIVE_HINT = "for older changes, search an archive with 'kvorum history --from-backup ARCHIVE'"


class Exit(IntEnum):
    OK = 0
    NOT_FOUND = 1
    USAGE = 2
    CONFLICT = 3
    UNAVAILABLE = 4
    REFUSED = 5
    UNKNOWN_OUTCOME = 6
    LOST = 7
    UNDECIDED = 8
    INCOMPLETE = 9
    UNHEALTHY = 10
    BUG = 70
    INPUT_OUTPUT = 74
    CANNOT_RUN = 126
    NO_PROGRAM = 127
    INTERRUPTED = 130
    OUTPUT_CLOSED = 141


class Stop(Exception):
    """Ends a command with an exit code and an optional line for standard error.

    The code is an `Exit`, or the exit code of a child process.

    >>> stop = Stop(Exit.NOT_FOUND, "key 'x' not found")
    >>> int(stop.code), str(stop)
    (1, "key 'x' not found")
    """

    def __init__(self, code: int, line: str = "") -> None:
        super().__init__(" ".join(line.split()))
        self.code = code


class OutputClosed(Exception):
    """The reader of standard output has exited. Replaces EPIPE, which click would intercept."""


def unreachable_hint(*, endpoints_given: bool) -> str:
    """Return the remedy for an unreachable cluster.

    If the user gave no endpoints, probably no cluster is running yet.
    """
    if endpoints_given:
        return "; check that the nodes are running and that the endpoints are correct"
    return "; start a cluster with 'kvorum up', or select one with --endpoints"


def require_unix(feature: str) -> None:
    if sys.platform == "win32":
        raise Stop(Exit.REFUSED, f"{feature} is not supported on Windows; use WSL, Linux or macOS")
