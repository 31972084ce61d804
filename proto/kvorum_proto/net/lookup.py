"""Resolve DNS endpoints with dnspython, for clients and joining nodes.

dnspython is slow to import, so the client imports this module on its first lookup. Nothing is
cached here: the caller handles expiry and DNS outages.
"""

import asyncio
import socket
from typing import cast

import dns.asyncbackend
import dns.rdata
import dns.rdtypes.IN.SRV
from dns.asyncresolver import Resolver
from dns.exception import DNSException, Timeout
from dns.name import Name, root
from dns.rcode import Rcode
from dns.rdataclass import IN
from dns.rdatatype import AAAA, SRV, A, RdataType
from dns.resolver import NXDOMAIN, NoAnswer, NoNameservers, NoResolverConfiguration
from dns.resolver import Answer as Found

from kvorum_proto.net.endpoints import Answer, DnsName, Record, split_address
from kvorum_proto.runtime.threads import getaddrinfo

LOOKUP_SECONDS_MAX = 2.0
TRY_SECONDS = 0.5
"""The timeout before a query is retried, on the next or the same server."""
HOSTS_FILE_TTL = 5.0
"""The TTL for results from the system resolver, which reports none."""
UNLIMITED = float("inf")
"""The TTL of a host without resolved addresses. It does not shorten the TTL of the SRV answer."""

Hosts = tuple[tuple[str, ...], float]
"""The addresses of one host, and their TTL in seconds."""


def import_dependencies() -> None:
    """Import the modules that dnspython would import during a lookup.

    The blocking client calls this first, because a fork during an import in another thread would
    leave the module locked in the child.
    """
    dns.asyncbackend.get_backend("asyncio")
    for kind in (A, AAAA, RdataType.CNAME, RdataType.NS, RdataType.SOA):
        dns.rdata.get_rdata_class(IN, kind)  # type: ignore[no-untyped-call]


async def look_up(name: DnsName) -> Answer:
    """Resolve `name`. A failure is returned, not raised.

    If `name.server` is set, query that DNS server. Otherwise use the system's DNS servers and
    search domains. If the system's servers do not know a host name, fall back to ``getaddrinfo``,
    which also reads the hosts file.
    """
    try:
        resolver = await _resolver(name.server)
        if name.kind == "srv":
            return await _services(resolver, name)
        hosts, ttl = await _hosts(resolver, name.name, is_system=not name.server)
    except (DNSException, OSError) as error:
        return Answer(error_text=_clause(error, name))
    return Answer(tuple(Record(_join(host, name.port)) for host in hosts), ttl)


async def _resolver(server: str) -> Resolver:
    """Return the system's resolver, or one that queries only `server`."""
    resolver = Resolver(configure=not server)
    if server:
        address = split_address(server)
        assert address is not None, "an endpoint names its server as host:port"
        resolver.nameservers = list(await _getaddrinfo(address[0]))
        resolver.port = address[1]
    resolver.use_search_by_default = True
    resolver.timeout = TRY_SECONDS
    resolver.lifetime = LOOKUP_SECONDS_MAX
    return resolver


async def _services(resolver: Resolver, name: DnsName) -> Answer:
    """Resolve the SRV records of `name` to addresses. Skip records with the target ".", which means
    that the service is not available.
    """
    found = await resolver.resolve(name.name, SRV)
    services = [cast(dns.rdtypes.IN.SRV.SRV, service) for service in found]
    services = [service for service in services if service.target != root]
    if not services:
        return Answer(error_text="has no SRV record that names a host")
    looked_up = await asyncio.gather(
        *(_host(resolver, service.target, found) for service in services)
    )
    records = [
        Record(_join(host, service.port), service.priority, service.weight, _text(service.target))
        for service, (hosts, _) in zip(services, looked_up, strict=True)
        for host in hosts
    ]
    if not records:
        return Answer(error_text="lists only hosts whose DNS lookups timed out")
    ttls = [ttl for _, ttl in looked_up]
    return Answer(tuple(records), min(found.chaining_result.minimum_ttl, *ttls))


async def _host(resolver: Resolver, target: Name, service: Found) -> Hosts:
    """Return the addresses of the host `target` of an SRV record, and their TTL.

    Use the additional records of the SRV response `service` if they have the addresses. Otherwise
    query the same DNS server, because it may be the only one that knows the host.

    That server might not know the host either; for example, a kvorum node serves only its own zone.
    In that case, return the host name, which the system resolves when connecting. If the query
    times out, return no addresses.
    """
    additional_rows = [
        rows
        for kind in (A, AAAA)
        if (rows := service.response.get_rrset(service.response.additional, target, IN, kind))
    ]
    if additional_rows:
        hosts = tuple(row.to_text() for rows in additional_rows for row in rows)
        return hosts, min(rows.ttl for rows in additional_rows)
    try:
        return await _hosts(resolver, target, is_system=False)
    except NXDOMAIN, NoAnswer, NoNameservers:
        return (_text(target),), UNLIMITED
    except DNSException:
        return (), UNLIMITED


async def _hosts(resolver: Resolver, name: str | Name, *, is_system: bool) -> Hosts:
    """Return the A and AAAA records of `name`. Raise DNSException if it has neither.

    With `is_system`, fall back to ``getaddrinfo`` if the DNS servers do not know the name.
    """
    answers = await asyncio.gather(*(_try(resolver, name, kind) for kind in (A, AAAA)))
    found = [answer for answer in answers if isinstance(answer, Found)]
    if found:
        hosts = tuple(row.to_text() for answer in found for row in answer)
        return hosts, min(answer.chaining_result.minimum_ttl for answer in found)
    (error, *_) = [answer for answer in answers if isinstance(answer, DNSException)]
    if is_system and isinstance(error, (NXDOMAIN, NoAnswer)):
        try:
            return await _getaddrinfo(str(name)), HOSTS_FILE_TTL
        except OSError:
            raise error from None
    raise error


async def _try(resolver: Resolver, name: str | Name, kind: RdataType) -> Found | DNSException:
    try:
        return await resolver.resolve(name, kind)
    except DNSException as error:
        return error


async def _getaddrinfo(host: str) -> tuple[str, ...]:
    found = await getaddrinfo(host, None, socket.SOCK_DGRAM)
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


def _text(name: Name) -> str:
    return name.to_text(omit_final_dot=True)


def _join(host: str, port: int) -> str:
    """Format `host` and `port` as ``host:port``, with brackets around an IPv6 address.

    >>> _join("::1", 7400), _join("10.0.0.1", 7400)
    ('[::1]:7400', '10.0.0.1:7400')
    """
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _clause(error: DNSException | OSError, name: DnsName) -> str:
    """Describe a failed lookup in a phrase that follows the name, such as "does not exist"."""
    match error:
        case NXDOMAIN():
            return "does not exist"
        case NoAnswer():
            return "has no SRV records" if name.kind == "srv" else "has no address"
        case Timeout():
            return "cannot be looked up: no DNS server responds"
        case NoNameservers():
            answers = [answer for *_, answer in error.kwargs["errors"] if answer is not None]
            codes = {Rcode.to_text(answer.rcode()) for answer in answers} or {"nothing"}
            return f"cannot be looked up: the DNS server returned {' and '.join(sorted(codes))}"
        case NoResolverConfiguration():
            return "cannot be looked up: this system has no DNS server configured"
        case OSError():
            return f"cannot be looked up: {name.server} is not a usable DNS server address"
    return f"cannot be looked up: {' '.join(str(error).split())[:200]}"
