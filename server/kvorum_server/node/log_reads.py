"""Reads compacted entries for lagging followers, one segment at a time."""

from collections.abc import Callable, Iterator, Sequence

from kvorum_server.events import EntriesRead
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.types import LogRead, OperatorLog


class LogReads:
    """Queues the reads of all groups, so that they can share the read of a segment.

    `run` exhausts an iterator in a thread and then calls a callback, and `post` receives an event
    for each finished read.
    """

    def __init__(
        self,
        wal: WriteAheadLog,
        writer: LogWriter,
        run: Callable[[Iterator[None], Callable[[], None]], None],
        post: Callable[[EntriesRead], None],
        log: OperatorLog,
    ) -> None:
        self._wal = wal
        self._writer = writer
        self._run = run
        self._post = post
        self._log = log
        self._pending: list[LogRead] = []

    def add(self, reads: Sequence[LogRead]) -> None:
        was_idle = not self._pending
        self._pending += reads
        if was_idle:
            self._writer.between_syncs(self._begin)

    def _begin(self) -> None:
        try:
            segment = self._wal.begin_read(self._pending)
        except OSError as error:
            self._finish(self._pending, str(error))
            return
        if segment is None:
            self._finish(self._pending, "")
        else:
            self._run(segment.steps(), lambda: self._finish(segment.reads, segment.error))

    def _finish(self, reads: Sequence[LogRead], error: str) -> None:
        if error:
            self._log.warning("log unreadable", reason=error)
        self._pending = [read for read in self._pending if read not in reads]
        for read in reads:
            self._post(EntriesRead(read))
        if self._pending:
            self._writer.between_syncs(self._begin)
