"""Expected errors of commands and queries.

A rejection is an ordinary result: it depends only on replicated state, is stored in the session and
is sent to the client. Inside the state machine it is an exception, so that a txn can abort in any
operation; ``machine`` converts it to a Result. Any other exception is a bug and stops the node.

The message of a rejected command is stored and hashed, so it must be identical on replicas that run
different releases. Rewording it therefore requires a new feature level; see ``legacy_message``.
"""

from kvorum_proto.command_pb2 import Error, ErrorCode, Result
from kvorum_proto.wire.tokens import TokenRange

REWORDED_LEVEL = 5
"""The first feature level at which a rejected command does not store its ``legacy_message``."""


class Rejection(Exception):
    """A rejected command or query, with an error code and a one-line message.

    `legacy_message` is the wording of `message` in kvorum 0.2 and earlier. Never edit it, because
    old and new replicas must store identical results during an upgrade.
    """

    def __init__(
        self, code: ErrorCode, message: str, *, legacy_message: str = "", oldest_revision: int = 0
    ) -> None:
        super().__init__(message)
        self.error = Error(code=code, message=message, oldest_revision=oldest_revision)
        self._legacy_message = legacy_message

    def result(self) -> Result:
        """Return a Result that carries this error."""
        return Result(error=self.error)

    def stored_result(self, level: int) -> bytes:
        """Return this error as an encoded Result, which must be identical on all replicas.

        `level` is the format version of the log entry that contains the rejected command. For old
        format versions, the result has the old wording of the error message.
        """
        result = self.result()
        if self._legacy_message and level < REWORDED_LEVEL:
            result.error.message = self._legacy_message
        return result.SerializeToString()


def check_token(key: bytes, tokens: TokenRange) -> None:
    """Raise a Rejection with the code WRONG_GROUP if `key` belongs to another partition. `tokens`
    is the range of key hashes that this partition owns.
    """
    if not tokens.holds(key):
        raise Rejection(
            ErrorCode.WRONG_GROUP,
            (
                "the key belongs to another partition; send the request to the partition that the "
                "key's hash selects"
            ),
        )


def encoded_error(code: ErrorCode, message: str) -> bytes:
    """Return an encoded error Result, for constant errors that are encoded once."""
    return Rejection(code, message).result().SerializeToString()
