"""Entry point of ``kvorum-server``, which runs one node.

This module handles options, logging, the event loop and the exit code. The node itself is in
``node/``, and the tools for data directories (``kvorum-server verify``) are in ``offline/``.

An error that an operator can fix, such as an invalid option, a port in use or a corrupt directory,
is reported as one line on standard error, without a traceback. The exit code is 2 for an invalid
option or a rejection by the peers, 1 for any other error and 0 for a requested shutdown. The server
does not start with assertions disabled, because they protect the data.
"""

import asyncio
import gc
import os
import signal
import sys
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager

from kvorum_proto.runtime.server_extra import installation_problem
from kvorum_proto.text.shorten import shorten
from kvorum_server import offline
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.loading import load
from kvorum_server.config.options import Config
from kvorum_server.storage.errors import StorageError


def main() -> None:
    if not __debug__:
        sys.exit(
            "kvorum-server: assertions are off (python -O), but they protect the data; run "
            "without -O"
        )
    # RocksDB has no option for file modes, and its files hold the values and the token key.
    os.umask(0o077)
    if len(sys.argv) > 1 and sys.argv[1] in offline.TOOLS:
        _prepare_process()
        _exit_on_termination()
        sys.exit(offline.run(sys.argv[1], sys.argv[2:]))
    warnings: list[str] = []
    try:
        config = load(sys.argv[1:], os.environ, warnings.append)
    except ConfigError as error:
        sys.exit(_report_error(error, 2))
    _prepare_process()
    sys.exit(serve(config, warnings))


def _prepare_process() -> None:
    """Exit if the server is not installed or cannot run here. Raise the limit on open files."""
    if problem := installation_problem():
        sys.exit(_report_error(problem, 1))
    from kvorum_server.transport.open_files import raise_open_file_limit  # needs a Unix system

    raise_open_file_limit()


def _exit_on_termination() -> None:
    """Raise `SystemExit` on SIGTERM or SIGHUP, so that an offline tool deletes its temporary files.
    A signal that the parent process set to be ignored stays ignored.
    """
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))


def serve(config: Config, warnings: Sequence[str] = ()) -> int:
    """Run a node until it stops, and return the exit code. `warnings` are logged at startup."""
    # gRPC's log lines only duplicate what the node logs itself.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # A script may start the node under `kvorum lock`, which must not fence the node's own clients.
    os.environ.pop("KVORUM_FENCES", None)
    # These modules need the `server` extra, which `main` has checked by now.
    with _lean_imports():
        from kvorum_server.node import limits
        from kvorum_server.node.logs import configure, get_logger
        from kvorum_server.node.node import Node
        from kvorum_server.transport.open_files import FileBudget

    configure(config)
    for warning in warnings:
        get_logger().warning("configuration", node=config.name, reason=warning)
    config, notes = limits.make_consistent(config)
    for note in notes:
        get_logger().warning("limit changed", node=config.name, reason=note)
    if reason := FileBudget.of(config).warning(config.client_calls_max):
        get_logger().warning("low open file limit", node=config.name, reason=reason)
    # After an fsync, its thread must acquire the GIL from the busy event loop. With Python's
    # default switch interval, the thread would wait about 5 ms each time.
    sys.setswitchinterval(config.switch_interval_us / 1_000_000)
    # With the default threshold of 700 allocations, the garbage collector would examine every
    # request in flight.
    gc.set_threshold(20_000)
    try:
        return _run(Node(config).run())
    except ConfigError as error:
        return _report_error(error, 2)
    except StorageError as error:
        return _report_error(error, 1)


@contextmanager
def _lean_imports() -> Iterator[None]:
    """Skip the work that the node's imports would do in vain, a quarter of its startup time."""
    # Imports create almost no garbage.
    gc.disable()
    # structlog imports rich, if it can, for a style of tracebacks that the node does not use.
    sys.modules["rich"] = None  # type: ignore[assignment]
    # aiohttp parses the system's CA certificates for its client, which the node does not use.
    trusted = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        yield
    finally:
        if trusted is None:
            del os.environ["SSL_CERT_FILE"]
        else:
            os.environ["SSL_CERT_FILE"] = trusted
        del sys.modules["rich"]
        gc.freeze()
        gc.enable()


def _report_error(error: Exception | str, code: int) -> int:
    print(f"kvorum-server: {shorten(str(error))}", file=sys.stderr, flush=True)
    return code


def _run(work: Coroutine[None, None, int]) -> int:
    if sys.platform == "win32":
        return asyncio.run(work)
    import uvloop

    return uvloop.run(work)


if __name__ == "__main__":
    main()
