"""The names and the handshake of relayed calls.

::

    client --- Cluster/Relay, RelayRequest ---> node --- Peer/Relay, RelayedCall ---> member

The member accepts with an empty frame. Both streams then carry the frames of the call itself.
"""

RELAY = "Cluster/Relay"
PEER_RELAY = "Peer/Relay"
ACCEPTED = b""
STREAM_METHODS = ("KV/Session", "KV/Watch")
RELAYED_METHODS = (
    *STREAM_METHODS,
    "Cluster/Status",
    "Cluster/TransferLeadership",
    "Cluster/CompareStates",
    "Cluster/Reclaim",
    "Cluster/Backup",
)
"""The calls that a node relays. Logins are omitted, because their checks depend on the caller's own
connection.
"""
