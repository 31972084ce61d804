"""The JSON form of keys and values.

It is formatted directly, because ``json.dumps`` takes several times as long for a small object. It
has only ASCII characters: some clients of server-sent events assume Latin-1, or end a line at
U+2028.
"""

import base64
import json
from typing import Final

from kvorum import Item
from kvorum_proto import command_pb2 as wire

_quote: Final = json.JSONEncoder().encode


def encode_item(item: Item | wire.Item, *, has_value: bool = True) -> str:
    value = f"{_encode_bytes('value', item.value)}," if has_value else ""
    return (
        f'{{{_encode_bytes("key", item.key)},{value}"create_revision":{item.create_revision},'
        f'"mod_revision":{item.mod_revision},"version":{item.version}}}'
    )


def encode_deleted(item: wire.Item) -> str:
    return f'{{{_encode_bytes("key", item.key)},"mod_revision":{item.mod_revision}}}'


def _encode_bytes(name: str, value: bytes) -> str:
    r"""Return the JSON field `name` with `value` as text, or as base64 if it is not UTF-8.

    >>> print(_encode_bytes("key", b"\xff"))
    "key":"/w==","key_encoding":"base64"
    """
    try:
        return f'"{name}":{_quote(value.decode())}'
    except UnicodeDecodeError:
        return f'"{name}":"{base64.b64encode(value).decode()}","{name}_encoding":"base64"'
