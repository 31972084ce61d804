"""Checks the write-ahead log in the background, and replaces corrupt segments from memory.

The log is replayed only at startup. If a single bit is corrupt then, the node must rejoin the
cluster with a new identity. A running node still has all live entries in memory, so it can append
them again and delete the corrupt segment.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from kvorum_server.node.log_writer import LogWriter
from kvorum_server.replica.replica import Replica
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.segment_check import SegmentCheck
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.types import Entry, GroupId, OperatorLog

INTERVAL_SECONDS = 600.0


class LogChecks:
    """Checks all segments periodically, with each state check (``replica/state_check.py``), and
    after a sync has failed to read a segment.

    `run` exhausts an iterator in a background thread, and then calls the given callback.
    """

    def __init__(
        self,
        wal: WriteAheadLog,
        writer: LogWriter,
        replicas: Mapping[GroupId, Replica],
        run: Callable[[Iterator[None], Callable[[], None]], None],
        log: OperatorLog,
        now: float,
    ) -> None:
        self._wal = wal
        self._writer = writer
        self._replicas = replicas
        self._run = run
        self._log = log
        self._due_at = now + INTERVAL_SECONDS
        self._compared_index = 0
        self._is_running = False

    def start_if_due(self, now: float) -> None:
        if self._is_running or not self._replicas:
            return
        # `kvorum verify` starts a state check in every group, so the index of one group's latest
        # check shows whether the command has run.
        compared_index = self._replicas[min(self._replicas)].state_check.index
        if now >= self._due_at or self._wal.needs_check or compared_index != self._compared_index:
            self._due_at = now + INTERVAL_SECONDS
            self._compared_index = compared_index
            self._is_running = True
            self._check_before(self._wal.segment_numbers.stop)

    def _check_before(self, number: int) -> None:
        """Check the segments below `number`, newest first, because replacing a segment also
        replaces all older ones.
        """

        def begin() -> None:
            check = self._wal.begin_check(number - 1)
            if check is None:
                self._is_running = False
            else:
                checked = partial(self._checked, check)
                self._run(check.steps(), lambda: self._writer.between_syncs(checked))

        self._writer.between_syncs(begin)

    def _checked(self, check: SegmentCheck) -> None:
        # The log may have deleted the segment during the check.
        if check.error and check.number in self._wal.segment_numbers:
            self._log.error("log damaged", reason=check.error)
            self._writer.when_current(lambda: self._replace(check.number))
        else:
            self._check_before(check.number)

    def _replace(self, number: int) -> bool:
        """Replace the segment `number`. Return False if the log writer must retry this later."""
        logs: dict[GroupId, tuple[Entry, ...]] = {}
        for group, replica in self._replicas.items():
            log = replica.consensus.log
            logs[group] = tuple(log.entries(log.first_index, log.last_index))
        try:
            if not self._wal.supersede(number, logs):
                return False
        except NoSpaceLeft:
            return False
        self._log.info("log rewritten", up_to_segment=number)
        self._check_before(number)  # the older segments remain if this one was a spare
        return True
