"""A node whose cluster asks nobody who he is."""

from kvorum_server.auth.auditor import Auditor
from kvorum_server.clients.logins import Logins
from kvorum_server.multigroup.access import Access
from kvorum_server.multigroup.cluster_view import Directory
from kvorum_server.transport.call_guard import Guard
from kvorum_server.transport.remote_caller import Caller

SOMEBODY = Caller("127.0.0.1:5000")


def open_access() -> Access:
    return Access({}, Directory({}), Auditor((), is_on=False), is_guarded=False)


def open_guard() -> Guard:
    return Guard(open_access(), lambda **_: None)


def no_logins() -> Logins:
    return Logins(open_access(), lambda **_: None)
