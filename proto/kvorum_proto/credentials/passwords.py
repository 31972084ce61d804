"""Password hashing with scrypt.

Both functions take tens of milliseconds and 32 MiB, and release the GIL, so call them in a thread.
"""

import hmac
import os
import unicodedata
from hashlib import scrypt

from kvorum_proto.command_pb2 import PasswordHash

COST = 1 << 15
BLOCK_SIZE = 8
SALT_BYTES = 16
HASH_BYTES = 32
PASSWORD_BYTES_MAX = 1024


def hash_password(password: str) -> PasswordHash:
    made = PasswordHash(
        salt=os.urandom(SALT_BYTES), cost=COST, block_size=BLOCK_SIZE, parallelism=1
    )
    made.hash = _derive(password, made)
    return made


def verify_password(password: str, known: PasswordHash) -> bool:
    return hmac.compare_digest(_derive(password, known), known.hash)


def _derive(password: str, known: PasswordHash) -> bytes:
    composed = unicodedata.normalize("NFC", password)  # input methods encode é differently
    return scrypt(
        composed.encode("utf-8", "surrogateescape"),
        salt=known.salt,
        n=known.cost,
        r=known.block_size,
        p=known.parallelism,
        maxmem=256 * known.cost * known.block_size,  # twice what scrypt needs
        dklen=HASH_BYTES,
    )
