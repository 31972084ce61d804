"""Converts between the JSON of etcd's HTTP gateway and protobuf messages."""

import binascii
import json
import re
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from kvorum_server.api.backend.statuses import REQUEST_TOO_LARGE
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.transport.status import Status

TOKENS_MAX: Final = 40_000
"""The maximum total number of strings, braces and commas in one JSON request.

Parsing a larger request would block the event loop for too long.
"""
WHOLE_MESSAGE_BYTES_MAX: Final = 8 << 10
"""A larger response is encoded field by field, so that other tasks can run in between."""

_NOT_WHITESPACE: Final = re.compile(rb"[^ \t\r\n]")
_TOKEN: Final = re.compile(rb'[{}",]')
_STRING_CONTENT: Final = re.compile(rb'[^"\\]*(?:\\.[^"\\]*)*', re.DOTALL)


def invalid_json(reason: str) -> EtcdError:
    return EtcdError(kvorum_failure(Status.INVALID_ARGUMENT, f"invalid JSON request: {reason}"))


class ObjectSplitter:
    """Splits a byte stream into its top-level JSON objects, and limits each object to `bytes_max`
    bytes.

    The splitter only finds where an object ends. :func:`parse_request` validates the content.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._position = 0
        """The number of buffered bytes that have been scanned."""
        self._depth = 0
        self._tokens = 0
        self._is_in_string = False

    @property
    def buffered_bytes(self) -> int:
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def take(self) -> bytes | None:
        """Remove and return the next complete object, or return None if more data is needed.

        Raise EtcdError if the object is too large, or if the next value is not an object.
        """
        buffer = self._buffer
        if not self._depth:
            start = _NOT_WHITESPACE.search(buffer)
            del buffer[: len(buffer) if start is None else start.start()]
            if not buffer:
                return None
            if not buffer.startswith(b"{"):
                found = buffer[:20].decode(errors="replace")
                raise invalid_json(f"expected an object that starts with '{{', but found {found!r}")
        is_complete = self._scan()
        if self._position > self._bytes_max:
            raise EtcdError(REQUEST_TOO_LARGE)
        if not is_complete:
            return None
        text = bytes(buffer[: self._position])
        del buffer[: self._position]
        self._position = self._tokens = 0
        return text

    def _scan(self) -> bool:
        """Continue the search for the first object's closing brace, and return whether it was
        found.
        """
        buffer = self._buffer
        while True:
            if self._is_in_string:
                content = _STRING_CONTENT.match(buffer, self._position)
                assert content is not None, "the pattern matches the empty string"
                self._position = content.end()
                if not buffer.startswith(b'"', self._position):
                    return False
                self._position += 1
                self._is_in_string = False
            token = _TOKEN.search(buffer, self._position)
            if token is None:
                self._position = len(buffer)
                return False
            self._position = token.end()
            self._tokens += 1
            if self._tokens > TOKENS_MAX:
                raise EtcdError(REQUEST_TOO_LARGE)
            self._is_in_string = token[0] == b'"'
            if token[0] == b"{":
                self._depth += 1
            elif token[0] == b"}":
                self._depth -= 1
            if not self._depth:
                return True


def parse_request(kind: type[Message], text: bytes) -> Message:
    """Parse the JSON object `text` as a message of type `kind`, or raise EtcdError.

    Like etcd, ignore unknown fields, but reject unknown enum names and invalid base64.
    """
    message = kind()
    try:
        document = _known_fields(json.loads(text.decode()), message.DESCRIPTOR)
        return json_format.ParseDict(document, message)
    except RecursionError:
        raise invalid_json("the request body is nested too deeply") from None
    except (ValueError, TypeError, OverflowError, json_format.ParseError) as error:
        # The cause is at the end of the message, which may quote lone surrogates.
        raise invalid_json(str(error)[-300:].encode(errors="replace").decode()) from None


def _known_fields(document: object, descriptor: Any) -> dict[str, Any]:
    """Return the fields of `document` that the message type `descriptor` defines.

    ``json_format`` can skip unknown fields too, but it then also skips misspelled enum names.
    """
    if not isinstance(document, dict):
        raise invalid_json(f"expected an object for {descriptor.name}, but found another JSON type")
    known: dict[str, Any] = {}
    for field in descriptor.fields:
        value = document.get(field.name, document.get(field.json_name))
        if value is None:
            continue
        if field.message_type is not None and isinstance(value, list):
            value = [_known_fields(element, field.message_type) for element in value]
        elif field.message_type is not None:
            value = _known_fields(value, field.message_type)
        elif field.type == FieldDescriptor.TYPE_BYTES:
            value = _checked_base64(value, field.name)
        known[field.name] = value
    return known


def _checked_base64(value: object, field: str) -> str:
    """Return the base64 `value` of `field` without line breaks, or raise EtcdError."""
    reason = f"the field {field!r} must be a string in standard base64 with padding"
    if not isinstance(value, str):
        raise invalid_json(reason)
    text = value.replace("\r", "").replace("\n", "")
    try:
        # Protobuf's JSON parser silently drops characters that are not base64. Without this check,
        # a key that was sent as plain text would be decoded to a different key.
        binascii.a2b_base64(text, strict_mode=True)
    except ValueError:
        raise invalid_json(reason) from None
    return text


class _Field:
    """The JSON form of a protobuf field."""

    def __init__(self, descriptor: Any) -> None:
        self.label = f'"{descriptor.name}":'
        self.is_64_bit: bool = descriptor.cpp_type in (
            FieldDescriptor.CPPTYPE_INT64,
            FieldDescriptor.CPPTYPE_UINT64,
        )
        enum = descriptor.enum_type
        self.enum_names: dict[int, str] = (
            {} if enum is None else {value.number: value.name for value in enum.values}
        )

    def encode(self, value: Any) -> str:
        if isinstance(value, bytes):
            return f'"{binascii.b2a_base64(value, newline=False).decode()}"'
        if isinstance(value, bool):
            return "true" if value else "false"
        if isinstance(value, int):
            if self.is_64_bit:
                return f'"{value}"'
            name = self.enum_names.get(value)
            return str(value) if name is None else f'"{name}"'
        if isinstance(value, str):
            return json.dumps(value)
        if isinstance(value, Message):
            return _encode_whole(value)
        return f"[{','.join([self.encode(element) for element in value])}]"


_FIELDS: Final[dict[object, _Field]] = {}
"""The fields that were encoded so far, by descriptor."""


def _field_of(descriptor: object) -> _Field:
    field = _FIELDS.get(descriptor)
    if field is None:
        field = _FIELDS[descriptor] = _Field(descriptor)
    return field


def encode_response(message: Message) -> Iterator[str]:
    """Yield the JSON form of `message` in parts, each of which is quick to compute.

    The result equals that of ``json_format``, which is several times slower. Maps and
    floating-point numbers are not supported, because etcd's messages have none.
    """
    if message.ByteSize() <= WHOLE_MESSAGE_BYTES_MAX:
        yield _encode_whole(message)
        return
    for number, (descriptor, value) in enumerate(message.ListFields()):
        field = _field_of(descriptor)
        yield ("," if number else "{") + field.label
        if descriptor.message_type is None:
            yield field.encode(value)
        elif isinstance(value, Message):
            yield from encode_response(value)
        else:
            for index, element in enumerate(value):
                yield "," if index else "["
                yield from encode_response(element)
            yield "]"
    yield "}"


def _encode_whole(message: Message) -> str:
    members = []
    for descriptor, value in message.ListFields():
        field = _field_of(descriptor)
        members.append(field.label + field.encode(value))
    return f"{{{','.join(members)}}}"
