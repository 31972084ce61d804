"""``If-Match`` and ``If-None-Match`` (RFC 9110, section 13). A key's entity tag is its
``mod_revision``.
"""

import re
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from aiohttp import web

from kvorum import AsyncClient, Delete, InvalidRequest, Put, Txn, TxnResult
from kvorum_server.http.rest.errors import RestError

TAGS_MAX: Final = 32
ENTITY_TAG: Final = re.compile(r'(W/)?"([^\x00-\x20"\x7f]*)"')
TAG_LIST: Final = re.compile(rf"[ \t,]*(?:{ENTITY_TAG.pattern}[ \t]*(?:,[ \t,]*|\Z))*")
REVISION: Final = re.compile("[1-9][0-9]{0,17}")


def entity_tag(revision: int) -> str:
    return f'"{revision}"'


@dataclass(frozen=True, slots=True)
class Tags:
    """The revisions that a header lists. ``is_any`` is true if the header is ``*``."""

    revisions: frozenset[int] = frozenset()
    is_any: bool = False

    def matches(self, revision: int) -> bool:
        return self.is_any or revision in self.revisions


def parse_tags(request: web.Request, header: str, *, accepts_weak: bool) -> Tags | None:
    """Parse `header`, or return None if it is absent. Raise InvalidRequest if it is malformed. Weak
    tags, such as ``W/"7"``, are ignored unless `accepts_weak`.
    """
    if header not in request.headers:
        return None
    text = ",".join(request.headers.getall(header)).strip()
    if text == "*":
        return Tags(is_any=True)
    tags = ENTITY_TAG.findall(text)
    # An empty header is usually an unset shell variable, so it must not allow the write.
    if not 1 <= len(tags) <= TAGS_MAX or not TAG_LIST.fullmatch(text):
        raise InvalidRequest(
            f"the header {header} is {text[:40]!r}; it must be * or up to {TAGS_MAX} revisions in "
            'double quotes, such as "7"'
        )
    # Ignore a tag that is not a revision number, because it cannot be the ETag of any key.
    usable = (tag for weak, tag in tags if REVISION.fullmatch(tag) and (accepts_weak or not weak))
    return Tags(frozenset(map(int, usable)))


class Preconditions:
    """A request's ``If-Match`` and ``If-None-Match``. An instance is false if both are absent."""

    def __init__(self, request: web.Request) -> None:
        self._match = parse_tags(request, "If-Match", accepts_weak=False)
        self._none_match = parse_tags(request, "If-None-Match", accepts_weak=True)
        self.requires_absence = self._none_match is not None and self._none_match.is_any

    def __bool__(self) -> bool:
        return self._match is not None or self._none_match is not None

    def is_modified(self, revision: int) -> bool:
        """Return False if a read of a key at `revision` gets 304 Not Modified. Raise RestError if
        ``If-Match`` fails.
        """
        if self._match is not None and not self._match.matches(revision):
            raise _failed("If-Match")
        return self._none_match is None or not self._none_match.matches(revision)

    async def write(self, client: AsyncClient, operation: Put | Delete) -> int | None:
        """Atomically apply `operation` if the conditions hold, and raise RestError otherwise.

        Return the revision of the write, or None if the key to delete does not exist.
        """
        revision = client.mod_revision(operation.key)
        # Each condition becomes a nested txn, so that the result shows which one failed. A step is
        # (header, compares, their result that allows the write). A delete first requires that the
        # key exists.
        steps = [("", [revision == 0], False)] if isinstance(operation, Delete) else []
        for header, tags in (("If-Match", self._match), ("If-None-Match", self._none_match)):
            if tags is not None:
                # Compares are joined by "and", so they can express "matches no tag", but not
                # "matches some tag".
                if tags.is_any:
                    no_match = [revision == 0]
                elif tags.revisions:
                    no_match = [revision != tag for tag in sorted(tags.revisions)]
                else:
                    no_match = [revision > -1]  # always true
                steps.append((header, no_match, header == "If-None-Match"))
        inner: Put | Delete | Txn = operation
        for _, compares, allows in reversed(steps):
            if allows:
                inner = Txn(when=compares, then=[inner], otherwise=[])
            else:
                inner = Txn(when=compares, then=[], otherwise=[inner])
        outcome = await client.txn(then=[inner])
        result = outcome.results[0]
        for header, _, allows in steps:
            assert isinstance(result, TxnResult)
            if result.succeeded != allows:
                if header:
                    raise _failed(header)
                return None
            result = result.results[0]
        return outcome.revision


def _failed(header: str) -> RestError:
    return RestError(
        HTTPStatus.PRECONDITION_FAILED,
        "PRECONDITION_FAILED",
        f"the key does not satisfy the {header} header; read the key to get its current ETag",
    )
