"""Which streaming calls end when a node stops."""

import pytest

from kvorum import ClientClosed
from kvorum_server.api.backend.open_streams import OpenStreams
from kvorum_server.transport.remote_caller import RemoteCaller
from tests.kit.local_node import local_node


async def test_shutdown_interrupts_and_rejects_only_endless_calls(tmp_path):
    async with local_node(tmp_path) as node:
        streams: OpenStreams = node.backends.streams
        caller, watch_errors, scan_errors = RemoteCaller("127.0.0.1:1"), [], []

        def hold_watch():
            return streams.hold("Store/Watch", caller, None, watch_errors.append, is_endless=True)

        with (
            hold_watch(),
            streams.hold("Store/Scan", caller, None, scan_errors.append, is_endless=False),
        ):
            streams.check_credentials()
            assert (len(streams), watch_errors) == (2, [])
            streams.begin_shutdown()
            assert (watch_errors, scan_errors) == ([None], [])
        assert not streams
        with pytest.raises(ClientClosed), hold_watch():
            pass
