"""Expected errors of commands and queries.

A rejection is an ordinary result: it depends only on replicated state, is stored in the session and
is sent to the client. Inside the state machine it is an exception, so that a txn can abort in any
operation; ``machine`` converts it to a Result. Any other exception is a bug and stops the node.

Do not reword a message that apply can produce. It is stored and hashed, so it must be identical on
replicas that run different releases.
"""

from kvorum_proto.command_pb2 import Error, ErrorCode, Result
from kvorum_proto.wire.tokens import TokenRange


class Rejection(Exception):
    """A rejected command or query, with an error code and a one-line message."""

    def __init__(self, code: ErrorCode, message: str, *, oldest_revision: int = 0) -> None:
        super().__init__(message)
        self.error = Error(code=code, message=message, oldest_revision=oldest_revision)

    def result(self) -> Result:
        """Return a Result that carries this error."""
        return Result(error=self.error)


def check_token(key: bytes, tokens: TokenRange) -> None:
    """Raise WRONG_GROUP if `key` belongs to another partition."""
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
