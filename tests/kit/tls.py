"""A TLS handshake without sockets: what two ends say of each other's certificates."""

import ssl
from dataclasses import dataclass

from kvorum_proto.net.certificate_names import Names, names_in


@dataclass(frozen=True)
class Handshake:
    """Whom each end has seen. Raises SSLError where one end refuses the other."""

    client: Names
    node: Names


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext, host: str) -> Handshake:
    """Connects two ends in memory."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialling = client.wrap_bio(to_client, to_server, server_hostname=host)
    listening = server.wrap_bio(to_server, to_client, server_side=True)
    waiting = [dialling, listening]
    while waiting:
        for end in list(waiting):
            try:
                end.do_handshake()
                waiting.remove(end)
            except ssl.SSLWantReadError:
                continue
    return Handshake(names_in(listening.getpeercert()), names_in(dialling.getpeercert()))
