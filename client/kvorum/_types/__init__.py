"""The immutable result types of this library, in one module per subject.

Only the types for keys are available here, so that `KeyClient` loads without the others.
"""

from kvorum._types.aliases import Bytes, Duration, MaybeNone, Time
from kvorum._types.keys import (
    DeleteRangeResult,
    DeleteResult,
    Event,
    Item,
    LevelEntry,
    OperationResult,
    PutResult,
    ScanResult,
    TxnResult,
    decode_value,
)

__all__ = [
    "Bytes",
    "DeleteRangeResult",
    "DeleteResult",
    "Duration",
    "Event",
    "Item",
    "LevelEntry",
    "MaybeNone",
    "OperationResult",
    "PutResult",
    "ScanResult",
    "Time",
    "TxnResult",
    "decode_value",
]
