"""``kvorum-server token``: restores access for an operator who is locked out.

This tool prints a login token with all permissions, valid for one hour, with which the operator can
reset a password. The node must be stopped, and its data is not changed.

The tool reads the key that signs tokens from the node's copy of the catalog. Access to a node's
disk therefore implies full access to the cluster.
"""

from collections.abc import Sequence

from kvorum_proto.files.user_files import expand_home
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.auth.tokens import RESCUE, make_token
from kvorum_server.offline import ToolError, ToolOptions
from kvorum_server.offline.replay import replayed_catalog
from kvorum_server.offline.stopped_node import stopped_node
from kvorum_server.offline.verify import state_of
from kvorum_server.types import CATALOG_GROUP

TOKEN_MS = 3_600_000
"""The token's lifetime in log time. It counts from the last catalog entry that this node has."""


def main(arguments: Sequence[str]) -> int:
    """Run ``kvorum-server token``. Standard output contains only the token."""
    options = ToolOptions(
        "token",
        "Print a token with all permissions, valid for one hour. Restart the node, then run "
        "KVORUM_TOKEN=... kvorum user passwd NAME.",
    )
    options.add_argument(
        "--data", type=expand_home, required=True, help="Directory of a stopped node."
    )
    given = options.parse_args(arguments)
    with stopped_node(given.data) as (_, check), state_of(given.data) as engine:
        encoded = check.reading.state.bootstrap
        replica = check.replicas.get(CATALOG_GROUP)
        if encoded is None or replica is None or replica.state_lost:
            raise ToolError(
                "this node has no copy of the cluster's users and token signing key; run the "
                "command on another node"
            )
        catalog = replayed_catalog(engine, Bootstrap.FromString(encoded), replica)
    accounts = catalog.accounts
    if not accounts.enabled:
        raise ToolError("auth is not enabled in this cluster: no token is needed")
    if not accounts.state.token_key:
        raise ToolError(
            "the cluster has no token signing key yet; run the cluster briefly so that it "
            "creates one, then try again"
        )
    print(make_token(accounts, RESCUE, catalog.status().log_time + TOKEN_MS))
    return 0
