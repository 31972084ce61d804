"""The origin of forwarded requests."""

import pytest

from kvorum_server.api.backend.origin import ORIGIN, on_behalf_of


def test_origin_is_restored_after_a_failed_call():
    with on_behalf_of("10.0.0.1:5"):
        with pytest.raises(ValueError, match=r"10\.0\.0\.2:6"), on_behalf_of("10.0.0.2:6"):
            raise ValueError(ORIGIN.get())
        assert ORIGIN.get() == "10.0.0.1:5"
    assert ORIGIN.get() == ""
