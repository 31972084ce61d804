"""A context manager for the request path, where ``contextlib`` costs several microseconds."""

from collections.abc import Callable


class Hold:
    def __init__(self, release: Callable[[], None]) -> None:
        self._release = release

    def __enter__(self) -> None:
        """Do nothing, because the resource is already acquired."""

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._release()
