"""Expected errors of commands and queries.

A rejection is an ordinary result. For an applied command, it depends only on replicated state, and
is stored for retries like any other result. Inside the state machine, a rejection is an exception,
so that a txn can abort in any operation. The module ``machine`` converts the rejection to a
Result. Any other exception is a bug and stops the node.

Replicas compare hashes of their stored data, which includes the messages of rejected commands. A
message must therefore be identical on replicas that run different releases. New wording may be used
only from a new feature level. See ``legacy_message`` in :class:`Rejection`.
"""

from kvorum_proto.command_pb2 import Error, ErrorCode, Result
from kvorum_proto.wire.rules import DUPLICATE_KEY
from kvorum_proto.wire.tokens import TokenRange
from kvorum_server.kv.features import Features


class Rejection(Exception):
    """A rejected command or query, with an error code and a one-line message.

    `legacy_message` is the wording of `message` up to kvorum 0.2, and `level_6_message` up to 0.4.
    Never edit them, because old and new replicas must store identical results during an upgrade.

    `oldest_revision` accompanies COMPACTED. `rule` names the violated limit or rule, so that a
    client need not parse the message.
    """

    def __init__(
        self,
        code: ErrorCode,
        message: str,
        *,
        legacy_message: str = "",
        level_6_message: str = "",
        oldest_revision: int = 0,
        rule: str = "",
    ) -> None:
        super().__init__(message)
        self.error = Error(code=code, message=message, oldest_revision=oldest_revision, rule=rule)
        self._legacy_message = legacy_message
        self._level_6_message = level_6_message

    def result(self) -> Result:
        return Result(error=self.error)

    def stored_result(self, features: Features) -> bytes:
        """Return the encoded Result in the wording of the entry's `features`."""
        result = self.result()
        if self._legacy_message and not features.has_reworded_rejections:
            result.error.message = self._legacy_message
        elif self._level_6_message and not features.names_bounds:
            result.error.message = self._level_6_message
        if not features.names_rules:
            result.error.rule = ""
        return result.SerializeToString()


def check_token(key: bytes, tokens: TokenRange) -> None:
    if not tokens.holds(key):
        raise Rejection(
            ErrorCode.WRONG_GROUP,
            (
                "the key belongs to another partition; send the request to the partition that the "
                "key's hash selects"
            ),
        )


def duplicate_key() -> Rejection:
    return Rejection(
        ErrorCode.INVALID_REQUEST, "the transaction writes a key twice", rule=DUPLICATE_KEY
    )


def encoded_error(code: ErrorCode, message: str, rule: str = "") -> bytes:
    return Rejection(code, message, rule=rule).result().SerializeToString()
