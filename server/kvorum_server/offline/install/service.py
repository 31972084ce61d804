"""Starts the installed node with systemd, and waits for it."""

import http.client
import os
import shutil
import socket
import ssl
import subprocess
import time
from contextlib import closing

from kvorum_proto.net.certificate_names import node_host
from kvorum_proto.net.endpoints import is_wildcard
from kvorum_server.config.initial_cluster import split_address
from kvorum_server.config.options import Config
from kvorum_server.offline import ToolError
from kvorum_server.offline.install.files import SYSUSERS, TMPFILES

UNIT = "kvorum"
START_SECONDS = 120
PEER_SECONDS = 5
"""How long a listening node may take to connect to running peers and elect a leader."""
POLL_SECONDS = 0.2
LOG_HINT = f"see 'journalctl -u {UNIT}', correct the cause, and repeat this command"


def require_systemd() -> None:
    if os.geteuid() != 0:
        raise ToolError("only root can install a service; use sudo, or --root to write the files")
    if shutil.which("systemctl") is None or _systemctl("show", "--property=Version").returncode:
        raise ToolError("systemd is not running on this machine; use --root to write the files")


def start(config: Config, *, has_new_options: bool, has_peers: bool) -> str:
    """Start the node if necessary. Return "" once it serves, or the reason why it awaits its peers.

    Raise ToolError if the node fails. A node that serves is never restarted, because it reloads its
    certificate, and needs the addresses of its peers only at a start.
    """
    was_running = _is_running()
    _run("systemd-sysusers", str(SYSUSERS))
    _run("systemd-tmpfiles", "--create", str(TMPFILES))
    _run("systemctl", "daemon-reload")
    _run("systemctl", "enable", "--now", UNIT)
    reason = _wait(config, has_peers)
    if reason and was_running and has_new_options:
        _run("systemctl", "restart", UNIT)
        reason = _wait(config, has_peers)
    return reason


def _wait(config: Config, has_peers: bool) -> str:
    deadline = time.monotonic() + START_SECONDS
    listens_since: float | None = None
    while _is_running():
        now = time.monotonic()
        try:
            reason = _unready_reason(config)
        except (OSError, http.client.HTTPException) as error:
            reason = str(error)
        else:
            listens_since = listens_since or now
            if not reason or (has_peers and now - listens_since > PEER_SECONDS):
                return reason
        if now > deadline:
            raise ToolError(
                f"{config.name} does not serve after {START_SECONDS} s ({reason}); {LOG_HINT}"
            )
        time.sleep(POLL_SECONDS)
    raise ToolError(f"{config.name} has stopped{_last_error()}; {LOG_HINT}")


def _unready_reason(config: Config) -> str:
    """Return the first failed check of ``/readyz``, or "" if the node is ready."""
    host, port = split_address(config.listen)
    context = ssl.create_default_context(cafile=config.tls_ca)
    context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN  # as in kvorum_proto/net/tls.py
    address = ("localhost" if is_wildcard(config.listen) else host, port)
    with (
        socket.create_connection(address, timeout=PEER_SECONDS) as plain,
        closing(http.client.HTTPConnection(*address)) as connection,
    ):
        # The name proves that this node responds, not another process that occupies its port.
        connection.sock = context.wrap_socket(plain, server_hostname=node_host(config.name))
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        first_line = response.read().decode().partition("\n")[0]
    return "" if response.status == http.HTTPStatus.OK else first_line.partition(": ")[2]


def _is_running() -> bool:
    return _systemctl("is-active", UNIT).returncode == 0


def _last_error() -> str:
    """Return the error with which the unit's last process exited, after a colon, or ""."""
    invocation = _systemctl("show", "--property=InvocationID", "--value", UNIT).stdout.strip()
    _completed("journalctl", "--sync")
    log = _completed("journalctl", "--output=cat", f"_SYSTEMD_INVOCATION_ID={invocation}").stdout
    errors = [line for line in log.splitlines() if line.startswith("kvorum-server: ")]
    return errors[-1].removeprefix("kvorum-server") if errors else ""


def _systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    return _completed("systemctl", *arguments)


def _run(*command: str) -> None:
    done = _completed(*command)
    if done.returncode:
        raise ToolError(f"'{' '.join(command)}' failed: {done.stderr}")


def _completed(*command: str) -> subprocess.CompletedProcess[str]:
    # The files that these programs create, such as /etc/passwd, need the usual permissions.
    return subprocess.run(command, capture_output=True, text=True, check=False, umask=0o022)
