"""Exit codes and their one-line error messages.

Both are part of the interface; ``docs/reference/cli.md`` lists the codes. A command that fails
raises :class:`Stop`. :func:`stop_for` converts the SDK errors that a command does not handle.
"""

from __future__ import annotations

import sys
from enum import IntEnum

from kvorum import (
    ArchiveError,
    Compacted,
    Conflict,
    DeadlineExceeded,
    DiskFull,
    KeyNotFound,
    KvorumError,
    LeaseLost,
    LeaseNotFound,
    Locked,
    TransactionAborted,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
)
from kvorum_cli.internals import COMPACTION_WARNING, ArchiveIOError, InvalidArchive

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


def stop_for(error: KvorumError, subject: str, *, endpoints_given: bool) -> Stop:
    """Convert `error`. `subject` names the command and its argument, which server errors omit."""
    line = str(error) or type(error).__name__
    match error:
        case ArchiveError():
            return stop_for_archive(error)
        case DiskFull() if "; delete keys" in line:  # the node's remedy includes a compaction
            return Stop(Exit.UNAVAILABLE, f"{line}; {COMPACTION_WARNING}")
        case Unavailable() | DeadlineExceeded():
            # TLS errors and most specific errors, such as those of a backup, include a remedy.
            is_tls_error = " TLS" in line or "certificate" in line
            is_general = line.startswith(("no endpoint ", "no node "))
            needs_hint = not is_tls_error and (is_general or not endpoints_given)
            if type(error) is Unavailable and "no leader" in line:
                line += "; run 'kvorum doctor' to see which nodes are down"
            elif type(error) is Unavailable and needs_hint:
                line += unreachable_hint(endpoints_given=endpoints_given)
            return Stop(Exit.UNAVAILABLE, line)
        case Unauthenticated() if "give a user" in line:
            options = "--user and --password-file, or --tls-certificate and --tls-key"
            return Stop(Exit.REFUSED, f"{subject}: {line} ({options})")
        case Unauthenticated() if " TLS" in line or "certificate" in line:
            options = "--tls-ca, --tls-certificate and --tls-key"
            return Stop(Exit.REFUSED, f"{subject}: {line}; {options} name the files")
        case Compacted() if "--from-backup" not in line:
            return Stop(Exit.REFUSED, f"{subject}: {line}; {ARCHIVE_HINT}")
        case UnknownOutcome():
            return Stop(Exit.UNKNOWN_OUTCOME, line)
        case Conflict() | Locked() | TransactionAborted():
            return Stop(Exit.CONFLICT, line)
        case KeyNotFound() | LeaseNotFound():
            return Stop(Exit.NOT_FOUND, line)
        case LeaseLost():
            return Stop(Exit.LOST, line)
        case _:
            return Stop(Exit.REFUSED, f"{subject}: {line}")


def stop_for_archive(error: ArchiveError) -> Stop:
    """Convert an archive's error, which can also occur in a command without a cluster."""
    match error:
        case InvalidArchive():
            return Stop(Exit.USAGE, str(error))
        case ArchiveIOError():
            return Stop(Exit.INPUT_OUTPUT, str(error))
        case _:
            return Stop(Exit.REFUSED, str(error))


def require_unix(feature: str) -> None:
    if sys.platform == "win32":
        raise Stop(Exit.REFUSED, f"{feature} is not supported on Windows; use WSL, Linux or macOS")
