"""An in-memory TLS handshake, for testing certificate verification without sockets."""

import ssl
from dataclasses import dataclass

from kvorum_proto.net.certificate_names import Names, names_in


@dataclass(frozen=True)
class Handshake:
    """The names that each side found in the other side's certificate."""

    client: Names
    node: Names


def handshake(client: ssl.SSLContext, server: ssl.SSLContext, host: str) -> Handshake:
    """Perform a handshake in memory. Raise SSLError if either side rejects the other."""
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
