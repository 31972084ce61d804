"""Mappings whose keys are `bytes`, and whose lookups also accept `str`."""

from collections.abc import Container, Mapping
from typing import TYPE_CHECKING, Any, overload

from kvorum._types import Bytes

if TYPE_CHECKING:

    class _KeyContainer(Container[Bytes]):
        """As the first base class, makes `mypy --strict` accept `"a" in mapping`."""

else:

    class _KeyContainer:
        """Not a `Container`, whose abstract `__contains__` would hide that of `dict`."""


class KeyMapping[V](_KeyContainer, Mapping[bytes, V]):
    """The base class of views. Subclasses implement a `__getitem__` that accepts `str`."""

    if TYPE_CHECKING:

        @overload
        def get(self, key: Bytes, default: None = None, /) -> V | None: ...
        @overload
        def get[D](self, key: Bytes, default: V | D, /) -> V | D: ...
        def get(self, key: Bytes, default: Any = None, /) -> Any:
            """Declare the types only, because `Mapping.get` calls `__getitem__`."""


class KeyDict[V](_KeyContainer, dict[bytes, V]):
    """A dict with `bytes` keys. Lookups also accept `str`, so `d["a"]` is the same as `d[b"a"]`.

    Returned by `AsyncClient.get_many` and `AsyncClient.put_many`; do not construct it directly.
    """

    def __getitem__(self, key: Bytes) -> V:
        return super().__getitem__(_encoded(key))

    def __contains__(self, key: object) -> bool:
        return super().__contains__(_encoded(key))

    @overload
    def get(self, key: Bytes, default: None = None, /) -> V | None: ...
    @overload
    def get[D](self, key: Bytes, default: V | D, /) -> V | D: ...
    def get(self, key: Bytes, default: Any = None, /) -> Any:
        """Return the value for `key`, or `default` if the dict does not have that key.

        Example::

            assert (await kv.get_many(["a"])).get("b") is None
        """
        return super().get(_encoded(key), default)


def _encoded(key: Any) -> Any:
    return key.encode() if isinstance(key, str) else key
