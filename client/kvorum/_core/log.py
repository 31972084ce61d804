"""The logger interface of the client's protocol logic, which must not import ``logging``.

Log messages may contain addresses, request types and error codes, but no keys, values or
credentials. The text of a node's rejection may quote a key, so it is not logged either.
"""

from typing import Protocol


class Log(Protocol):
    def debug(self, message: str, /, *arguments: object) -> None: ...

    def info(self, message: str, /, *arguments: object) -> None: ...

    def warning(self, message: str, /, *arguments: object) -> None: ...


class SilentLog:
    def debug(self, message: str, /, *arguments: object) -> None:
        """Do nothing."""

    info = warning = debug


SILENT: Log = SilentLog()
