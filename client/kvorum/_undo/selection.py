"""The keys and the actions that a revert is limited to."""

import re
from collections.abc import Callable, Iterable

from kvorum._errors import InvalidRequest
from kvorum._kv.ranges.timeline import key_or_prefix
from kvorum._operations import FIRST_KEY, RESERVED, TO_THE_END, as_key, common_prefix, glob_of
from kvorum._types import Bytes

WRITES = ("restore", "change", "delete")
type Patterns = Bytes | Iterable[Bytes] | None


class RevertSelection:
    """The validated arguments of `AsyncClient.revert`. All selected keys start with `stem`."""

    def __init__(
        self,
        key: Bytes | None,
        prefix: Bytes | None,
        everything: bool,
        match: Patterns,
        exclude: Patterns,
        only: str | Iterable[str] | None,
    ) -> None:
        patterns = _patterns(match, "match")
        if match is not None and not patterns:
            raise InvalidRequest("match is empty; give at least one pattern")
        excluded = _patterns(exclude, "exclude")
        self._match = _compiled(patterns)
        self._exclude = _compiled(excluded)
        self.unmatched = self._match | self._exclude
        """The patterns that match none of the keys given to `observe`."""
        self.has_chosen_actions = only is not None
        self.actions: tuple[str, ...] = WRITES
        if isinstance(only, str):
            self.actions = (only,)
        elif only is not None:
            self.actions = tuple(only)
        if not self.actions or not set(self.actions) <= set(WRITES):
            raise InvalidRequest(f"only is {only!r}; choose from {', '.join(WRITES)}")
        if key is not None or prefix is not None:
            if everything:
                raise InvalidRequest("give either a key, a prefix or everything=True")
            if not (key or prefix):
                raise InvalidRequest("the key or prefix is empty; name the keys to revert")
        elif everything:
            prefix = b""
        elif patterns:
            common = common_prefix(patterns)
            prefix = re.split(rb"[*?[]", common)[0]  # up to the first wildcard
            if not prefix:
                raise InvalidRequest(
                    "the patterns have no common prefix; also give a prefix, or select everything"
                )
        self.range = key_or_prefix(key, prefix)
        self.stem = b"" if everything else self.range[0]

    def observe(self, key: bytes) -> None:
        if self.unmatched:
            self.unmatched = {
                pattern: matches for pattern, matches in self.unmatched.items() if not matches(key)
            }

    def require_matching_excludes(self) -> None:
        """Reject an exclusion that has matched no key, because a typo would protect nothing."""
        for pattern in self._exclude:
            if pattern in self.unmatched:
                raise InvalidRequest(
                    f"no key matches the excluded pattern {repr(pattern)[1:]}; a pattern must "
                    "match the whole key; correct or omit it"
                )

    def __contains__(self, key: bytes) -> bool:
        _, range_end = self.range
        is_in_range = key.startswith(self.stem) if range_end else key == self.stem
        return (
            is_in_range
            and not key.startswith(RESERVED)
            and (not self._match or any(matches(key) for matches in self._match.values()))
            and not (self._exclude and any(matches(key) for matches in self._exclude.values()))
        )

    def __str__(self) -> str:
        _, range_end = self.range
        text = f"with the prefix {self.stem!r}" if range_end else repr(self.stem)
        if self._match or self._exclude:
            text += " that the patterns select"
        return text


def _compiled(patterns: list[bytes]) -> dict[bytes, Callable[[bytes], object]]:
    return {pattern: glob_of(pattern, FIRST_KEY, TO_THE_END)[2] for pattern in patterns}


def _patterns(given: Patterns, name: str) -> list[bytes]:
    if given is None:
        return []
    if isinstance(given, str | bytes | bytearray):
        return [as_key(given, name)]
    return [as_key(pattern, name) for pattern in given]
