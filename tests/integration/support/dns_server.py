"""A small DNS server for tests that serves real packets on a loopback port from a thread.

It serves the records that the test sets, and can be restarted on the same port.
"""

import socketserver
import threading
from collections import Counter
from typing import Self

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

SERVICE = "_kvorum._tcp.kvorum.test"


class DnsServer:
    """A DNS server whose ``rows`` are zone records: ``rows["a.test", "A"] = ["127.0.0.1"]``."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self.rows: dict[tuple[str, str], list[str]] = {}
        self.ttl = 1
        self.asked: Counter[tuple[str, str]] = Counter()
        self.port = port
        self._host = host
        self._server: socketserver.UDPServer | None = None
        self._thread: threading.Thread | None = None

    @property
    def address(self) -> str:
        """The listen address, as ``host:port``."""
        return f"{self._host}:{self.port}"

    def name_nodes(self, *addresses: str) -> None:
        """Point the SRV records at `addresses`, each of the form ``127.0.0.1:port``."""
        ports = [address.rpartition(":")[2] for address in addresses]
        self.rows[SERVICE, "SRV"] = [f"10 1 {port} host.kvorum.test." for port in ports]
        self.rows["host.kvorum.test", "A"] = ["127.0.0.1"]

    def answer(self, packet: bytes) -> bytes:
        """Return the response to a query packet."""
        query = dns.message.from_wire(packet)
        response = dns.message.make_response(query)
        response.flags |= dns.flags.AA
        (question,) = query.question
        name = question.name.to_text(omit_final_dot=True).lower()
        kind = dns.rdatatype.to_text(question.rdtype)
        self.asked[name, kind] += 1
        if texts := self.rows.get((name, kind)):
            rows = dns.rrset.from_text_list(question.name, self.ttl, "IN", kind, texts)
            response.answer.append(rows)
        elif not any(known == name for known, _ in self.rows):
            response.set_rcode(dns.rcode.NXDOMAIN)
        return response.to_wire()

    def __enter__(self) -> Self:
        names = self

        class Handler(socketserver.DatagramRequestHandler):
            def handle(self) -> None:
                self.wfile.write(names.answer(self.rfile.read()))

        self._server = socketserver.UDPServer((self._host, self.port), Handler)
        self.port = self._server.server_address[1]
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        assert self._server is not None, "the server is not running"
        assert self._thread is not None, "the server is not running"
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
