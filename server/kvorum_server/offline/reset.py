"""``kvorum-server reset``: empties a stopped node, so that it can receive a restored cluster."""

from collections.abc import Sequence

from kvorum_proto.files.user_files import expand_home
from kvorum_proto.peer_pb2 import PendingRestore
from kvorum_server.offline import ToolError, ToolOptions
from kvorum_server.offline.replacement import replacing, selected_node


def main(arguments: Sequence[str]) -> int:
    options = ToolOptions(
        "reset",
        "Move a stopped node's data aside. The node then waits for the node on which you have run "
        "'kvorum backup restore', and never creates an empty cluster.",
    )
    options.add_argument(
        "--config", type=expand_home, help="The node's configuration file. [KVORUM_CONFIG]"
    )
    options.add_argument(
        "--data", type=expand_home, help="The node's data directory. [KVORUM_DATA, or the file]"
    )
    options.add_argument("--name", help="The node's name. [KVORUM_NAME, or the file]")
    options.add_argument(
        "--discard-restore",
        action="store_true",
        help="Also reset a node on which a backup was restored.",
    )
    given = options.parse_args(arguments)
    node = selected_node(given.config, given.data, given.name)
    config = node.config
    with replacing(config.data) as replacement:
        if node.is_named:  # a reset stores no name, so it does not need one
            replacement.check_owner(config.name)
        pending = replacement.pending
        if pending is not None and pending.ends and not given.discard_restore:
            raise ToolError(
                f"{config.data} has the restored data, which the other nodes need; start this "
                "node, and reset only the others; if you have restored on another node too, pass "
                "--discard-restore"
            )
        # A later restore on this node still finds the members.
        old = replacement.commit(PendingRestore(bootstrap=replacement.cluster))
    moved = f"it had no data in {config.data}"
    if old:
        moved = f"its old data is in {' and '.join(map(str, old))}"
    name = config.name if node.is_named else "the node"
    print(f"{name} is empty, and waits for the restored node when you start it; {moved}")
    return 0
