"""Span arithmetic and the cache of key counts, compared with plain lists of keys."""

import random

from kvorum_server.api.etcd.spans import Span, overlay

KEYS = sorted(bytes([letter]) + suffix for letter in b"abcdef" for suffix in (b"", b"\x00", b"x"))


def keys_in(span):
    if not span.end:
        return [span.start]
    return [key for key in KEYS if span.start <= key and (span.end == b"\x00" or key < span.end)]


def random_span(randomness, revision=0):
    return Span(randomness.choice(KEYS), randomness.choice([*KEYS, b"", b"\x00"]), revision)


def test_overlay_gives_every_key_exactly_one_revision():
    randomness = random.Random(1)
    for _ in range(3000):
        base = random_span(randomness, 1)
        others = [random_span(randomness) for _ in range(randomness.randrange(4))]
        covered = {key for other in others for key in keys_in(other)}
        found = [(key, span.revision) for span in overlay(base, others, 2) for key in keys_in(span)]
        assert found == [(key, 2 if key in covered else 1) for key in keys_in(base)], (base, others)
