"""OpenTelemetry spans for the SDK's methods, following the conventions for database clients.

If OpenTelemetry is not installed, the methods are not wrapped at all. If it is installed, the
wrappers do nothing until the application has imported OpenTelemetry and set a tracer provider.

Spans contain no keys, values, credentials or exception messages, since messages may quote values.
"""

import functools
import inspect
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence, Sized
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from typing import Any

from kvorum._core.scan import Paged
from kvorum._errors import KvorumError, code_name
from kvorum._version import __version__
from kvorum_proto.net.endpoints import Endpoint, split_address

IS_INSTALLED = find_spec("opentelemetry") is not None
API_MODULE = "opentelemetry.trace"


@dataclass(frozen=True, slots=True)
class SpanTarget:
    """The cluster in a client's spans: a suffix for their `name`, and their `attributes`."""

    name: str
    attributes: Mapping[str, str | int]

    @classmethod
    def of(cls, endpoints: Sequence[Endpoint], namespace_prefix: bytes) -> SpanTarget:
        name = ""
        attributes: dict[str, str | int] = {"db.system.name": "kvorum"}
        # Several endpoints have no common address.
        if len(endpoints) == 1:
            only = endpoints[0]
            found = split_address(only) if isinstance(only, str) else (only.name, only.port)
            assert found is not None, "the endpoints are validated"
            host, port = found
            name = attributes["server.address"] = host
            if port:
                attributes["server.port"] = port
                name = only if isinstance(only, str) else f"{host}:{port}"
        if namespace_prefix:
            name = namespace_prefix.removesuffix(b"/").decode(errors="backslashreplace")
            attributes["db.namespace"] = name
        return cls(name, attributes)


def traced[C: type](prefix: str, caller: str, /, **names: str | None) -> Callable[[C], C]:
    """Return a class decorator that adds an OpenTelemetry span to each public coroutine method.

    Args:
        prefix: The text that precedes the method's name in the span's operation name.
        caller: The dotted path from an instance to its `Caller`, such as "_client.caller".
        **names: Overrides for single methods. For example, `_finish="queue.acknowledge"` traces
            `_finish` under that name, and `close=None` leaves `close` untraced. A method that is
            traced this way must be a coroutine method or return a `Paged` iterator.
    """

    def decorate(cls: C) -> C:
        if not IS_INSTALLED:
            return cls
        target_of = attrgetter(f"{caller}.span_target")
        public = {
            name: prefix + name
            for name, method in inspect.getmembers(cls, inspect.iscoroutinefunction)
            if not name.startswith("_") and not hasattr(method, "__wrapped__")
        }
        for name, operation in (public | names).items():
            if operation is not None:
                method = getattr(cls, name)
                wrap = _traced_call if inspect.iscoroutinefunction(method) else _traced_scan
                setattr(cls, name, functools.wraps(method)(wrap(method, operation, target_of)))
        return cls

    return decorate


def _traced_call(
    method: Callable[..., Any], operation: str, target_of: Callable[[object], SpanTarget | None]
) -> Callable[..., Any]:
    is_batch = operation.endswith("_many")

    async def call(self: object, /, *args: Any, **kwargs: Any) -> Any:
        if API_MODULE not in sys.modules or not (target := target_of(self)) or not _tracer():
            return await method(self, *args, **kwargs)
        with _Span(operation, target) as span:
            if is_batch and args and isinstance(args[0], Sized) and len(args[0]) > 1:
                span.set_attribute("db.operation.batch.size", len(args[0]))
            return await method(self, *args, **kwargs)

    return call


def _traced_scan(
    method: Callable[..., Any], operation: str, target_of: Callable[[object], SpanTarget | None]
) -> Callable[..., Any]:
    def scan(self: object, /, *args: Any, **kwargs: Any) -> Any:
        items = method(self, *args, **kwargs)
        if API_MODULE not in sys.modules or not (target := target_of(self)) or not _tracer():
            return items
        return Paged(_traced_pages(items.pages, operation, target))

    return scan


async def _traced_pages[T](
    pages: AsyncIterator[Iterable[T]], operation: str, target: SpanTarget
) -> AsyncIterator[Iterable[T]]:
    """Yield `pages`, and record a span for the fetch of each."""
    is_first = True
    while True:
        # The span is created after the fetch, because the last fetch usually only finds the end
        # and sends no request. An empty scan still gets one span.
        started_at = time.time_ns()
        try:
            page = await anext(pages, None)
        except Exception:  # raised again, after the span has recorded it
            with _Span(operation, target, started_at):
                raise
        if page is not None or is_first:
            with _Span(operation, target, started_at):
                is_first = False
        if page is None:
            return
        yield page


@functools.cache
def _api() -> Any:
    return import_module(API_MODULE)


_tracers: list[Any] = []
"""The tracer, once it exists. OpenTelemetry allows setting the provider only once."""


def _tracer() -> Any:
    """Return the OpenTelemetry tracer, or None if the application has not set a provider."""
    if not _tracers:
        provider = _api().get_tracer_provider()
        if isinstance(provider, _api().ProxyTracerProvider):
            return None
        _tracers.append(provider.get_tracer("kvorum", __version__))
    return _tracers[0]


class _Span:
    """Records a block as a span. `started_at` is in Unix nanoseconds, and defaults to now."""

    def __init__(self, operation: str, target: SpanTarget, started_at: int | None = None) -> None:
        self._current = _tracer().start_as_current_span(
            f"{operation} {target.name}".rstrip(),
            kind=_api().SpanKind.CLIENT,
            attributes={**target.attributes, "db.operation.name": operation},
            start_time=started_at,
        )

    def __enter__(self) -> Any:
        self._span = self._current.__enter__()
        return self._span

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            self._span.set_status(_api().StatusCode.ERROR)
            self._span.set_attribute("error.type", type(error).__qualname__)
            if isinstance(error, KvorumError) and error._code:
                self._span.set_attribute("db.response.status_code", code_name(error._code))
        # OpenTelemetry would log the message, and modify the exception (see `_cleanup.py`).
        self._current.__exit__(None, None, None)
