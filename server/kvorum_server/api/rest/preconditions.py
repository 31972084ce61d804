"""``If-Match`` and ``If-None-Match`` (RFC 9110, section 13). A key's entity tag is its
``mod_revision``.
"""

import re
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from aiohttp import web

from kvorum import InvalidRequest
from kvorum_proto import command_pb2 as wire
from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.request_rules import DEFAULT_SECONDS
from kvorum_server.api.rest.errors import RestError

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

    def inequalities(self, key: bytes) -> list[wire.Compare]:
        """Return compares that hold if `key` has none of the revisions."""
        # No key has the revision -1. Without any compare, the write would need no read permission.
        return [
            wire.Compare(key=key, relation=wire.Compare.NOT_EQUAL, mod_revision=revision)
            for revision in sorted(self.revisions) or [-1]
        ]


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
        self.requires_presence = self._match is not None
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

    async def write(
        self,
        backend: Backend,
        key: bytes,
        operation: wire.Operation,
        *,
        only_permanent: bool = False,
    ) -> int | None:
        """Atomically apply `operation` to `key` if the conditions hold, and raise RestError
        otherwise. With `only_permanent`, raise InvalidRequest if they hold for a key that expires.

        Return the revision of the write, or None if the key to delete does not exist.
        """
        absent = [wire.Compare(key=key, mod_revision=0)]
        # Each condition becomes a nested txn, so that the result shows which one failed. A step is
        # (header, compares, their result that allows the write). A delete first requires that the
        # key exists.
        steps = [("", absent, False)] if operation.HasField("delete") else []
        for header, tags in (("If-Match", self._match), ("If-None-Match", self._none_match)):
            if tags is not None:
                # Compares are joined by "and", so they can express "matches no tag", but not
                # "matches some tag".
                no_match = absent if tags.is_any else tags.inequalities(key)
                steps.append((header, no_match, header == "If-None-Match"))
        if only_permanent:
            operation = wire.Operation(
                txn=wire.Txn(compares=[wire.Compare(key=key, lease=0)], success=[operation])
            )
        for _, compares, allows in reversed(steps):
            txn = wire.Txn(compares=compares)
            (txn.success if allows else txn.failure).append(operation)
            operation = wire.Operation(txn=txn)
        batch = wire.CommandBatch(submissions=[wire.Submission(txn=operation.txn)])
        group = (await backend.table(DEFAULT_SECONDS)).group_of(key)
        result = outcome = await backend.command(group, batch, DEFAULT_SECONDS)
        for header, _, allows in steps:
            if result.txn.succeeded != allows:
                if header:
                    raise _failed(header)
                return None
            result = result.txn.results[0]
        if only_permanent and not result.txn.succeeded:
            raise InvalidRequest(
                "the key has a TTL or lease, so it was not written; add ?keep_ttl=true to keep its "
                "expiry, ?keep_ttl=false to make it permanent, or a new ?ttl=SECONDS"
            )
        return outcome.txn.revision


def _failed(header: str) -> RestError:
    return RestError(
        HTTPStatus.PRECONDITION_FAILED,
        "PRECONDITION_FAILED",
        f"the key does not satisfy the {header} header; read the key to get its current ETag",
    )
