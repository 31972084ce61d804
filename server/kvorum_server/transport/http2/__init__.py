"""HTTP/2 and gRPC on the node's listener.

``connection``, ``call``, ``outbox``, ``messages``, ``budgets`` and ``authority`` do no I/O.
``server`` connects them to asyncio, and ``router`` selects the handler of each call.

The node runs libnghttp2 on its own event loop, and implements gRPC itself. The server of grpcio
hands over one call per round trip through its poller thread, so each put would need its own log
entry and fsync. A custom parser would need its own defenses against HTTP/2 attacks.
"""
