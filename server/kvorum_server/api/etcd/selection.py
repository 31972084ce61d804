"""Applies the filters, the order and the limit of a ``RangeRequest`` to the keys of its range."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.etcd.errors import INVALID_SORT_OPTION, EtcdError
from kvorum_server.api.etcd.keyspace import Keyspace

SORT_FIELDS: Final[dict[int, str]] = {
    etcd.RangeRequest.KEY: "",
    etcd.RangeRequest.VERSION: "version",
    etcd.RangeRequest.CREATE: "create_revision",
    etcd.RangeRequest.MOD: "mod_revision",
    etcd.RangeRequest.VALUE: "value",
}
"""The field to sort by for each ``sort_target``. Results are already in key order."""

PAGE_LIMIT_MAX: Final = (1 << 32) - 1
"""The largest value of the 32-bit field ``wire.Range.limit``. etcd's limit has 64 bits."""
ITEM_OVERHEAD_BYTES: Final = 64
"""The approximate memory of an item besides its key and value."""


def has_filters(request: etcd.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


class RangeSelection:
    """Builds `response` from the pages of a range read. The constructor raises EtcdError if
    `request` is invalid.

    Between pages it keeps at most the request's limit of items, or twice that if they must be
    sorted.
    """

    def __init__(
        self, request: etcd.RangeRequest, response: etcd.RangeResponse, keyspace: Keyspace
    ) -> None:
        is_known_order = 0 <= request.sort_order <= etcd.RangeRequest.DESCEND
        if request.sort_target not in SORT_FIELDS or not is_known_order:
            raise EtcdError(INVALID_SORT_OPTION)
        self._request = request
        self._response = response
        self._keyspace = keyspace
        self._limit = max(request.limit, 0)
        self._sort_field = SORT_FIELDS[request.sort_target]
        self._is_descending = request.sort_order == etcd.RangeRequest.DESCEND
        self._has_filters = has_filters(request)
        self._candidates: list[etcd.KeyValue] = []
        """The items to sort. Those that sort beyond the limit are dropped from time to time."""
        self._pages: list[bytes] = []
        """The encoded items that follow ``response.kvs``. Decoding a page and encoding it again
        would copy its values four times.
        """
        self._page_items = 0
        self.is_reverse = self._is_descending and not self._sort_field
        """Whether the caller must read the key range in descending key order."""
        self.can_shorten = self._limit > 0 and not self._sort_field
        """Whether the response may end before the limit. A client that sets a limit and reads in
        key order can continue after the last key.
        """
        self._is_shortened = False
        self.size_bytes = 0
        """The approximate memory of the items that are kept."""

    def fill_query(self, query: wire.Range) -> None:
        """Set the options of `query` for reading the next page."""
        query.count_only = self._request.count_only
        query.keys_only = self._request.keys_only and self._sort_field != "value"
        query.reverse = self.is_reverse
        # If the items need no processing, the replica encodes them directly in etcd's format.
        query.etcd_layout = not (self._keyspace.prefix or self._sort_field or self._has_filters)
        if self.stops_at_limit:
            query.limit = min(self._limit - self._items(), PAGE_LIMIT_MAX)

    def _items(self) -> int:
        return len(self._response.kvs) + self._page_items

    @property
    def stops_at_limit(self) -> bool:
        """Whether the keys beyond the request's limit need not be read."""
        return self._limit > 0 and not (self._sort_field or self._has_filters)

    @property
    def is_full(self) -> bool:
        """Whether the remaining keys of the range only need to be counted."""
        is_at_limit = self.stops_at_limit and self._items() == self._limit
        return self._is_shortened or is_at_limit

    def shorten(self, bytes_max: int) -> None:
        """End the response within `bytes_max` if the request allows that. Keep at least one key."""
        if not self.can_shorten or self.size_bytes <= bytes_max:
            return
        self._decode_pages()
        kvs = self._response.kvs
        while self.size_bytes > bytes_max and len(kvs) > 1:
            self.size_bytes -= kvs.pop().ByteSize() + ITEM_OVERHEAD_BYTES
            self._is_shortened = self._response.more = True

    def add_unread(self, count: int) -> None:
        """Count keys that were not read because the response is full."""
        self._response.count += count
        self._response.more |= count > 0

    def add(self, page: wire.RangeResult) -> None:
        """Add the next `page`, without the keys that the filters or the limit exclude."""
        response = self._response
        response.count += page.count
        if page.HasField("etcd_items"):
            encoded = page.etcd_items.SerializeToString()
            if encoded:  # a page that only counts has no items
                self._pages.append(encoded)
                self._page_items += page.count
                self.size_bytes += len(encoded) + page.count * ITEM_OVERHEAD_BYTES
            return
        self._decode_pages()
        items: Sequence[wire.Item] = page.items[:]
        if self._has_filters:
            items = [item for item in items if self._matches(item)]
        if self._sort_field:
            self._add_candidates(items)
            return
        if self._limit and len(response.kvs) + len(items) > self._limit:
            items = items[: self._limit - len(response.kvs)]
            response.more = True
        for item in items:
            self._keyspace.fill_key_value(response.kvs.add(), item)
        if len(items) == len(page.items):  # faster than measuring each item
            self.size_bytes += page.ByteSize() + len(items) * ITEM_OVERHEAD_BYTES
        else:
            self.size_bytes += sum([item.ByteSize() + ITEM_OVERHEAD_BYTES for item in items])

    def _decode_pages(self) -> None:
        while self._pages:
            self._response.MergeFromString(self._pages.pop(0))
        self._page_items = 0

    def _matches(self, item: wire.Item) -> bool:
        request = self._request
        return _is_between(
            item.mod_revision, request.min_mod_revision, request.max_mod_revision
        ) and _is_between(
            item.create_revision, request.min_create_revision, request.max_create_revision
        )

    def _add_candidates(self, items: Sequence[wire.Item]) -> None:
        for item in items:
            candidate = etcd.KeyValue()
            self._keyspace.fill_key_value(candidate, item)
            self._candidates.append(candidate)
            self.size_bytes += candidate.ByteSize() + ITEM_OVERHEAD_BYTES
        # Sorting after every page would take quadratic time for a large limit.
        if self._limit and len(self._candidates) >= 2 * self._limit:
            self._sort_and_cut()

    def _sort_and_cut(self) -> None:
        self._candidates.sort(key=attrgetter(self._sort_field), reverse=self._is_descending)
        while 0 < self._limit < len(self._candidates):
            self.size_bytes -= self._candidates.pop().ByteSize() + ITEM_OVERHEAD_BYTES
            self._response.more = True

    def finish(self) -> None:
        """Complete the response after the last page."""
        self._decode_pages()
        self._add_sorted()

    def encode(self) -> bytes:
        """Return the encoded response, after the last page. This replaces :meth:`finish`."""
        self._add_sorted()
        return b"".join([self._response.SerializeToString(), *self._pages])

    def _add_sorted(self) -> None:
        if not self._sort_field:
            return
        self._sort_and_cut()
        if self._request.keys_only:
            for candidate in self._candidates:
                candidate.value = b""
        self._response.kvs.extend(self._candidates)
        self._candidates = []


def _is_between(revision: int, minimum: int, maximum: int) -> bool:
    return revision >= minimum and (not maximum or revision <= maximum)
