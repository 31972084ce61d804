"""The variable-length integers of protobuf and RocksDB."""

from typing import Final

_BYTES: Final = [bytes([value]) for value in range(0x100)]


def varint(number: int) -> bytes:
    """Encode `number` in groups of seven bits, the lowest first.

    >>> varint(5).hex(), varint(300).hex()
    ('05', 'ac02')
    """
    if number < 0x80:
        return _BYTES[number]
    return _BYTES[0x80 | number & 0x7F] + varint(number >> 7)
