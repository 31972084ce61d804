"""The HTTP/2 engine: libnghttp2, through ``ngh2``. No other module imports that package."""

from typing import Final

from ngh2 import (
    Configuration,
    ConnectionClosed,
    DataReceived,
    PingAcknowledged,
    RequestReceived,
    Role,
    Setting,
    SettingsReceived,
    StreamClosed,
    TrailersReceived,
    WindowUpdated,
)
from ngh2 import Connection as Engine
from ngh2 import NGH2Error as EngineError

__all__ = [
    "ConnectionClosed",
    "DataReceived",
    "Engine",
    "EngineError",
    "PingAcknowledged",
    "RequestReceived",
    "SettingsReceived",
    "StreamClosed",
    "TrailersReceived",
    "WindowUpdated",
    "start_engine",
]

NO_ERROR: Final = 0x0
INTERNAL_ERROR: Final = 0x2
REFUSED_STREAM: Final = 0x7
ENHANCE_YOUR_CALM: Final = 0xB
"""gRPC clients report a stream that is reset with this code as RESOURCE_EXHAUSTED."""

HEADER_BYTES_MAX: Final = 64 << 10
"""Enough for a URL with two percent-encoded keys of 8 KiB. This is also the largest header field
that libnghttp2 can decode.
"""
STREAM_WINDOW_BYTES: Final = 4 << 20
CONNECTION_WINDOW_BYTES: Final = 16 << 20
FRAME_BYTES_MAX: Final = 64 << 10


def start_engine(streams_max: int) -> Engine:
    """Return the engine of a new connection that allows `streams_max` concurrent calls."""
    # A client may cancel all of its calls together, and does so whenever their deadlines expire.
    # The default rate limits would treat that as an attack.
    cancellations = (4 * streams_max, streams_max)  # the burst and rate of a token bucket
    engine = Engine(
        Role.SERVER,
        Configuration(
            # With manual updates, ngh2 neither delivers nor acknowledges a DATA frame whose stream
            # fails or closes before the frame is complete, so the connection's window would shrink
            # permanently. `Call.pause_reading` applies backpressure with the stream's window.
            auto_window_update=True,
            # At this limit, the engine closes the whole connection. The router enforces the lower
            # HEADER_BYTES_MAX, so that only the one call fails.
            max_inbound_header_list_size=2 * HEADER_BYTES_MAX,
            stream_reset_rate_limit=cancellations,
            glitch_rate_limit=cancellations,
        ),
    )
    engine.initiate_connection(
        {
            Setting.MAX_CONCURRENT_STREAMS: streams_max,
            Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
            Setting.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
            Setting.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
        }
    )
    engine.set_local_window_size(CONNECTION_WINDOW_BYTES)
    return engine
