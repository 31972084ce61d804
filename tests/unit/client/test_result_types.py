"""Decoded items and events equal those from their constructors in every respect."""

import pickle
from dataclasses import FrozenInstanceError

import pytest

from kvorum import Event, Item
from kvorum._core.results import event_of, item_of
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import WatchEvent

MESSAGE = wire.Item(key=b"k", value=b"v", create_revision=2, mod_revision=3, version=4, lease=5)
ITEM = Item(b"k", b"v", 2, 3, 4, 5)
TOMBSTONE = wire.Item(key=b"k", mod_revision=6)


@pytest.mark.parametrize(
    ("decoded", "constructed"),
    [
        (item_of(MESSAGE), ITEM),
        (event_of(WatchEvent(item=MESSAGE)), Event("put", b"k", b"v", 3, None, 2, 4, 5)),
        (
            event_of(WatchEvent(item=TOMBSTONE, previous=MESSAGE)),
            Event("delete", b"k", b"", 6, ITEM),
        ),
    ],
)
def test_decoded_result_is_an_immutable_value(decoded, constructed):
    assert type(decoded) is type(constructed)
    assert decoded == constructed
    assert hash(decoded) == hash(constructed)
    assert repr(decoded) == repr(constructed)
    assert pickle.loads(pickle.dumps(decoded)) == constructed
    with pytest.raises(FrozenInstanceError):
        decoded.key = b"other"
