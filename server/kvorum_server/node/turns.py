"""Runs a node's turns on the event loop. Unlike ``node.py``, this module is compiled."""

import asyncio
import time
from collections.abc import Callable, Sequence

from kvorum_proto.runtime.clock import boot_time
from kvorum_server.auth.auditor import AuditRecord
from kvorum_server.monitoring.instruments import Instruments
from kvorum_server.node.node_core import NodeCore
from kvorum_server.node.slow_requests import SlowRequests


class Turns:
    """No turn runs once `stopped` is done. `fail` receives the exception of a turn, and
    `close_revoked` is called when the revoked certificates have changed.
    """

    def __init__(
        self,
        *,
        core: NodeCore,
        instruments: Instruments,
        slow_requests: SlowRequests,
        stopped: asyncio.Future[int],
        fail: Callable[[BaseException], None],
        write_audit: Callable[[Sequence[AuditRecord]], None],
        close_revoked: Callable[[], None],
    ) -> None:
        self._core = core
        self._instruments = instruments
        self._slow_requests = slow_requests
        self._is_stopped = stopped.done
        self._fail = fail
        self._write_audit = write_audit
        self._close_revoked = close_revoked
        self._call_soon = asyncio.get_running_loop().call_soon
        self._revoked: object = None
        """The mapping of revoked certificates that connections were last checked against."""
        self._due_at = 0.0

    def schedule(self) -> None:
        self._due_at = boot_time()
        self._call_soon(self._run)

    def _run(self) -> None:
        if not self._is_stopped():
            try:
                self._turn()
            except BaseException as error:  # noqa: BLE001 - a bug or hardware fault stops the node
                self._fail(error)

    def _turn(self) -> None:
        core = self._core
        begun_at = boot_time()
        effects = core.turn(begun_at, begun_at - self._due_at, time.time_ns() // 1000)
        # The generator yields only so that the simulator can crash the node between two effects.
        for _ in core.perform_effects(effects):
            pass
        ended_at = boot_time()
        self._instruments.record_turn(effects, begun_at, ended_at)
        if effects.audit_records:
            self._write_audit(effects.audit_records)
        self._slow_requests.check(effects.served, ended_at)
        revoked = core.manager.access.revoked_certificates
        if revoked is not self._revoked:  # each change creates a new mapping
            self._revoked = revoked
            self._close_revoked()
