"""A hold is released at the end of its block."""

import pytest

from kvorum_server.api.backend.hold import Hold


def test_hold_after_error_is_released_and_error_propagates():
    held = ["slot"]
    with pytest.raises(KeyError, match="slot"), Hold(held.clear):
        raise KeyError(held[0])
    assert not held
