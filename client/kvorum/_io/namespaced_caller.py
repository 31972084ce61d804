"""Send the requests of a client that has a namespace."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from kvorum._core.namespace import Namespace, NamespacedTable
from kvorum._core.results import Decoder, event_of
from kvorum._core.route import Route
from kvorum._core.subscriptions import Reader
from kvorum._io.caller import Caller, Pending
from kvorum._types import Bytes, Duration, Event
from kvorum_proto.command_pb2 import CommandBatch, Query
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent


class NamespacedCaller(Caller):
    def __init__(self, namespace: Bytes, *arguments: Any, **options: Any) -> None:
        self._namespace = Namespace(namespace)
        self.name_prefix = self._namespace.prefix
        super().__init__(*arguments, **options)
        self.dispatcher.table_type = partial(NamespacedTable, self._namespace)

    def _start[T](
        self,
        route: Route,
        batch: CommandBatch,
        decoder: Decoder[T],
        timeout: Duration | None,
        *,
        idempotent: bool,
        urgent: bool = False,
    ) -> Pending[T]:
        return super()._start(
            route,
            self._namespace.command(batch),
            self._decoder(decoder),
            timeout,
            idempotent=idempotent,
            urgent=urgent,
        )

    def start_query[T](
        self, route: Route, query: Query, decoder: Decoder[T], timeout: Duration | None
    ) -> Pending[T]:
        return super().start_query(
            route, self._namespace.query(query), self._decoder(decoder), timeout
        )

    def begin_watch(self, creates: Sequence[WatchCreate], now: float) -> Reader:
        reader = super().begin_watch([self._namespace.watch(create) for create in creates], now)
        reader.event_of = self._event_of
        return reader

    def _decoder[T](self, decoder: Decoder[T]) -> Decoder[T]:
        decode = decoder.decode
        answer = self._namespace.answer
        return replace(decoder, decode=lambda result: decode(answer(result)))

    def _event_of(self, message: WatchEvent) -> Event:
        return event_of(self._namespace.event(message))
