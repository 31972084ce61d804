"""HTTP/2 and gRPC on the node's listener.

``connection``, ``call``, ``outbox``, ``messages``, ``budgets`` and ``authority`` do no I/O.
``server`` connects them to asyncio, and ``router`` selects the handler of each call.
"""
