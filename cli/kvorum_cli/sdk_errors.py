"""Convert the SDK's errors to exit codes and one-line messages."""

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
from kvorum_cli.exits import ARCHIVE_HINT, Exit, Stop, unreachable_hint
from kvorum_cli.internals.features import COMPACTION_WARNING, ArchiveIOError, InvalidArchive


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
    match error:
        case InvalidArchive():
            return Stop(Exit.USAGE, str(error))
        case ArchiveIOError():
            return Stop(Exit.INPUT_OUTPUT, str(error))
        case _:
            return Stop(Exit.REFUSED, str(error))
