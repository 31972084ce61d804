"""Access control objects for a node with auth disabled."""

from kvorum_server.api.native.logins import Logins
from kvorum_server.auth.auditor import Auditor
from kvorum_server.multigroup.access import Access
from kvorum_server.multigroup.cluster_view import ClusterView
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

ANONYMOUS_CALLER = RemoteCaller("127.0.0.1:5000")


def open_access() -> Access:
    return Access({}, ClusterView({}), Auditor((), is_on=False), requires_tls=False)


def open_guard() -> CallGuard:
    return CallGuard(open_access(), lambda **_: None)


def no_logins() -> Logins:
    return Logins(open_access(), lambda **_: None)
