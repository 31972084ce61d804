"""Repairs the invalid ``:authority`` headers that some versions of etcd's Go client send.

Version 3.5.0, which CoreDNS 1.8.4 contains, sends ``#initially=[http://host:port]``. Version 3.4
sends the whole URL when it connects to one member, as ``etcdctl endpoint status --cluster`` does.
etcd accepts the value, but libnghttp2 resets the stream and ``ngh2`` cannot turn that check off.
The value is therefore overwritten before libnghttp2 reads it.
"""

from typing import Final

from kvorum_server.transport.http2.engine import FRAME_BYTES_MAX

PREFACE_BYTES: Final = 24
FRAME_HEADER_BYTES: Final = 9
HEADERS_FRAME: Final = 0x1
PADDED_FLAG: Final = 0x08
PRIORITY_FLAG: Final = 0x20
PRIORITY_BYTES: Final = 5
HUFFMAN_FLAG: Final = 0x80

AUTHORITY_FIELD: Final = 0x41
"""The first byte of a literal field that is named by entry 1 of HPACK's static table."""
LEADING_FIELDS: Final = 6
"""A header block starts with up to two table size updates and four pseudo-headers."""
PLAIN_PREFIXES: Final = (b"#initially=", b"http://", b"https://")
# The same prefixes in HPACK's Huffman code. Each entry has only the first bytes of the encoding.
HUFFMAN_PREFIXES: Final = (
    b"\xff\xa3\x54\x64\x98\x74\x51\xea",
    b"\x9d\x29\xae\xe3\x0c",
    b"\x9d\x29\xad\x17\x18",
)


class AuthorityRepair:
    def __init__(self) -> None:
        self.is_needed = True
        """False once the connection's first request has turned out to need no repair."""
        self._is_first_request = True
        self._pass_bytes = PREFACE_BYTES
        """The number of bytes to pass on before the next frame header."""
        self._incomplete = b""

    def filter(self, data: bytes) -> bytes:
        """Return the received bytes `data` with every invalid ``:authority`` header replaced.

        An incomplete frame header or HEADERS frame is held back and returned by a later call.
        """
        buffer = bytearray(self._incomplete + data)
        start = self._pass_bytes
        while self.is_needed and start + FRAME_HEADER_BYTES <= len(buffer):
            length = int.from_bytes(buffer[start : start + 3])
            end = start + FRAME_HEADER_BYTES + length
            if buffer[start + 3] == HEADERS_FRAME and length <= FRAME_BYTES_MAX:
                if end > len(buffer):
                    break
                was_invalid = _repair(buffer, start, end)
                # The first request decides. After an invalid one, all others are checked.
                self.is_needed = was_invalid or not self._is_first_request
                self._is_first_request = False
            start = end
        if not self.is_needed:
            start = len(buffer)
        self._pass_bytes = max(start - len(buffer), 0)
        self._incomplete = bytes(buffer[start:])
        return bytes(buffer[:start])


def _repair(buffer: bytearray, start: int, end: int) -> bool:
    """Overwrite an invalid ``:authority`` in the HEADERS frame ``buffer[start:end]``. Return
    whether there was one.
    """
    flags = buffer[start + 4]
    start += FRAME_HEADER_BYTES
    if flags & PADDED_FLAG:
        start += 1  # the length of the padding
    if flags & PRIORITY_FLAG:
        start += PRIORITY_BYTES
    block = buffer[start:end]
    try:
        length_at = _find_authority(block)
        length, value_at = _read_integer(block, length_at, 7)
    except LookupError:  # libnghttp2 rejects a malformed block
        return False
    value = block[value_at : value_at + length]
    prefixes = HUFFMAN_PREFIXES if block[length_at] & HUFFMAN_FLAG else PLAIN_PREFIXES
    if len(value) < length or not value.startswith(prefixes):
        return False
    # The plain replacement is no longer than the decoded original. The server's HPACK table
    # therefore keeps every entry that the client's table has, and later references stay valid.
    buffer[start + length_at] &= ~HUFFMAN_FLAG
    buffer[start + value_at : start + value_at + length] = b"x" * length
    return True


def _find_authority(block: bytearray) -> int:
    """Return the offset of the ``:authority`` string in an HPACK block, or raise LookupError."""
    offset = 0
    for _ in range(LEADING_FIELDS):
        first = block[offset]
        if first == AUTHORITY_FIELD:
            return offset + 1
        if first & 0x80:  # an indexed field
            _, offset = _read_integer(block, offset, 7)
        elif first & 0xE0 == 0x20:  # a table size update
            _, offset = _read_integer(block, offset, 5)
        else:  # a literal field: its name as an index or a string, then its value as a string
            name_index, offset = _read_integer(block, offset, 6 if first & 0x40 else 4)
            for _ in range(1 if name_index else 2):
                length, offset = _read_integer(block, offset, 7)
                offset += length
    raise LookupError("the block has no literal :authority")


def _read_integer(block: bytearray, offset: int, prefix_bits: int) -> tuple[int, int]:
    """Return the HPACK integer at `offset` and the offset after it, or raise LookupError."""
    mask = (1 << prefix_bits) - 1
    value = block[offset] & mask
    if value < mask:
        return value, offset + 1
    for index, byte in enumerate(block[offset + 1 : offset + 6]):
        value += (byte & 0x7F) << 7 * index
        if not byte & 0x80:
            return value, offset + index + 2
    raise LookupError("the integer is incomplete")
