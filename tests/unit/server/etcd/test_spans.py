"""Span arithmetic and the cache of key counts, compared with plain lists of keys."""

import random

from kvorum_server.etcd.spans import REMEMBERED_COUNTS_MAX, CountCache, Span, overlay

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


def test_known_count_with_its_gap_equals_the_real_count():
    randomness = random.Random(2)
    for _ in range(3000):
        is_reverse, cache = randomness.random() < 0.5, CountCache()
        bounds = sorted(randomness.choices(KEYS, k=3))
        bounds[2] = randomness.choice([bounds[2], b"\x00"])
        whole = Span(bounds[0], bounds[2], 7)
        part = whole._replace(end=bounds[1]) if is_reverse else whole._replace(start=bounds[1])
        first, second = randomness.sample([whole, part], 2)
        cache.remember("ann", first, is_reverse, len(keys_in(first)))
        known = cache.find("ann", second, is_reverse)
        gap = len(keys_in(known.gap)) if known.gap else 0
        assert known.keys + known.sign * gap == len(keys_in(second))


def test_counts_are_separate_by_user_and_revision_and_bounded():
    cache, span = CountCache(), Span(b"a", b"b", 1)
    cache.remember("ann", span, False, 5)
    assert cache.find("bob", span, False) is None
    assert cache.find("ann", span._replace(revision=2), False) is None
    for revision in range(2, REMEMBERED_COUNTS_MAX + 2):
        cache.remember("ann", span._replace(revision=revision), False, 5)
    assert cache.find("ann", span, False) is None
