"""``kvorum-server reset``: empties a stopped node, so that it can receive a restored cluster."""

from collections.abc import Sequence

from kvorum_proto.files.user_files import expand_home
from kvorum_proto.peer_pb2 import PendingRestore
from kvorum_server.offline import ToolError, ToolOptions
from kvorum_server.offline.replacement import node_config, replacing


def main(arguments: Sequence[str]) -> int:
    options = ToolOptions(
        "reset",
        "Move a stopped node's data aside. The node then waits for the node on which you have run "
        "'kvorum backup restore --config', and never creates an empty cluster.",
    )
    options.add_argument(
        "--config", type=expand_home, required=True, help="The node's configuration file."
    )
    options.add_argument(
        "--data", type=expand_home, help="The node's data directory. [from the file]"
    )
    options.add_argument(
        "--discard-restore",
        action="store_true",
        help="Also reset a node on which a backup was restored.",
    )
    given = options.parse_args(arguments)
    config = node_config(given.config, given.data)
    with replacing(config.data) as replacement:
        pending = replacement.pending
        if pending is not None and pending.ends and not given.discard_restore:
            raise ToolError(
                f"{config.data} has the restored data, which the other nodes need; start this "
                "node, and reset only the others; if you have restored on another node too, pass "
                "--discard-restore"
            )
        # A later restore on this node still finds the members.
        old = replacement.commit(PendingRestore(bootstrap=replacement.cluster))
    moved = f"its old data is in {' and '.join(map(str, old))}" if old else "it had no data"
    print(f"{config.name} is empty, and waits for the restored node when you start it; {moved}")
    return 0
