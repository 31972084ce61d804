"""Below level 9, the text of a stored error counts toward the limits on stored results."""

from kvorum_server.kv.sessions.request_ids import RequestIds
from kvorum_server.kv.sessions.session import Session, SessionTable


class OldSessions(SessionTable):
    def _counted_bytes(self, session: Session) -> int:
        return session.result_bytes


class OldRequestIds(RequestIds):
    def _stored_form(self, result: bytes) -> bytes:
        return result
