"""The keys and the actions that a revert is limited to."""

import os
import re
from collections.abc import Iterable
from typing import TypeAlias

from kvorum._errors import InvalidRequest
from kvorum._kv.timeline import key_or_prefix
from kvorum._operations import FIRST_KEY, RESERVED, TO_THE_END, as_key, glob_of
from kvorum._types import Bytes

WRITES = ("restore", "change", "delete")
Patterns: TypeAlias = Bytes | Iterable[Bytes] | None


class Selection:
    """The validated arguments of `revert`. All selected keys start with `stem`."""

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
        self._match, self._exclude = (
            {one: glob_of(one, FIRST_KEY, TO_THE_END)[2] for one in given}
            for given in (patterns, _patterns(exclude, "exclude"))
        )
        self.unmatched = self._match | self._exclude
        """The patterns that match none of the keys given to `observe`."""
        self.actions = WRITES if only is None else (only,) if isinstance(only, str) else (*only,)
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
            prefix = re.split(rb"[*?[]", os.path.commonprefix(patterns) or b"")[0]  # noqa: RUF071
            if not prefix:
                raise InvalidRequest(
                    "the patterns have no common prefix; also give a prefix, or select everything"
                )
        self.range = key_or_prefix(key, prefix)
        self.stem = b"" if everything else self.range[0]

    def observe(self, key: bytes) -> None:
        if self.unmatched:
            self.unmatched = {one: test for one, test in self.unmatched.items() if not test(key)}

    def __contains__(self, key: bytes) -> bool:
        return (
            (key.startswith(self.stem) if self.range[1] else key == self.stem)
            and not key.startswith(RESERVED)
            and (not self._match or any(matches(key) for matches in self._match.values()))
            and not any(matches(key) for matches in self._exclude.values())
        )

    def __str__(self) -> str:
        text = f"with the prefix {self.stem!r}" if self.range[1] else repr(self.stem)
        return text + (" that the patterns select" if self._match or self._exclude else "")


def _patterns(given: Patterns, name: str) -> list[bytes]:
    if given is None:
        return []
    if isinstance(given, str | bytes | bytearray):
        return [as_key(given, name)]
    return [as_key(one, name) for one in given]
