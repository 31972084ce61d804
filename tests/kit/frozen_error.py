"""An application's exception that rejects assignments, for example to ``__traceback__``."""

from dataclasses import dataclass


@dataclass(frozen=True)
class FrozenError(Exception):
    pass


def raise_frozen(*_: object) -> None:
    raise FrozenError
