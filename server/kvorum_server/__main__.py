"""``kvorum-server``: one node as a process.

Options, logging, the event loop and the exit code; everything else is in ``node.py``, and in
``offline`` for the tools that work on data directories (``kvorum-server restore``). Whatever an
operator can put right, a wrong option, a port in use, a damaged directory, is one line on standard
error and an exit code, never a traceback: 2 for a wrong option, 1 for everything else, 0 for a stop
that was asked for. Assertions guard the data, so a process without them refuses to start.
"""

import asyncio
import os
import sys
from collections.abc import Coroutine, Sequence

from kvorum_proto.server_extra import flaw_in_installation
from kvorum_proto.shorten import shorten
from kvorum_server import offline
from kvorum_server.config import Config, ConfigError
from kvorum_server.options import load


def main() -> None:
    """Entry point of the console script; the exit code tells how the node ended."""
    if not __debug__:
        sys.exit(
            "kvorum-server: assertions are off (python -O); they guard the data: leave them on"
        )
    # RocksDB has no option for file modes, and its files hold the values and the token key.
    os.umask(0o077)
    if len(sys.argv) > 1 and sys.argv[1] in offline.TOOLS:
        _require_extra()
        sys.exit(offline.run(sys.argv[1], sys.argv[2:]))
    warnings: list[str] = []
    try:
        config = load(sys.argv[1:], os.environ, warnings.append)
    except ConfigError as error:
        sys.exit(_line(error, 2))
    _require_extra()
    sys.exit(serve(config, warnings))


def _require_extra() -> None:
    """Ends the process when only client and command line are installed."""
    if flaw := flaw_in_installation():
        sys.exit(_line(flaw, 1))


def serve(config: Config, warnings: Sequence[str] = ()) -> int:
    """Runs a node until it is told to stop; its exit code. Logs the warnings first."""
    # gRPC's own lines say again, in its words, what a node says in one of ours.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    from kvorum_server.node import limits
    from kvorum_server.node.logs import configure, get_logger
    from kvorum_server.node.node import Node
    from kvorum_server.storage.errors import StorageError

    configure(config)
    for warning in warnings:
        get_logger().warning("configuration", node=config.name, reason=warning)
    config, notes = limits.that_work(config)
    for note in notes:
        get_logger().warning("limit changed", node=config.name, reason=note)
    # A finished fsync waits for the interpreter behind a busy loop: 6 ms with the default of 5 ms.
    sys.setswitchinterval(config.switch_interval_us / 1_000_000)
    try:
        return _run(Node(config).run())
    except ConfigError as error:
        return _line(error, 2)
    except StorageError as error:
        return _line(error, 1)


def _line(error: Exception | str, code: int) -> int:
    print(f"kvorum-server: {shorten(str(error))}", file=sys.stderr, flush=True)
    return code


def _run(work: Coroutine[None, None, int]) -> int:
    if sys.platform == "win32":
        return asyncio.run(work)
    import uvloop

    return uvloop.run(work)


if __name__ == "__main__":
    main()
