"""A pytest marker that runs a test with each consensus protocol."""

import pytest

from kvorum_proto.agreement import PROTOCOL_DEFAULT, PROTOCOLS

each_protocol = pytest.mark.parametrize(
    "consensus",
    [
        pytest.param(
            name, marks=[pytest.mark.slow, pytest.mark.rotated] * (name != PROTOCOL_DEFAULT)
        )
        for name in PROTOCOLS
    ],
)
"""A pytest mark that runs a test once per consensus protocol, passed as `consensus`.

``make test`` runs only the default protocol and CI rotates the others, because the simulator
covers all of them.
"""
