"""Lookups by dnspython: the records behind one name, with the addresses of the hosts they name.

Clients find their nodes by it, and new nodes the others. Importing dnspython takes longer than many
a program runs that needs no DNS, so a client imports this module with its first lookup. Nothing is
remembered here: when an answer has run out, and what counts while DNS is down, is for who asks.
"""

import asyncio
import socket
from typing import cast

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

LOOKUP_SECONDS_MAX = 2.0
TRY_SECONDS = 0.5
"""After so long the next server is asked, or the same one again: datagrams get lost."""
HOSTS_FILE_TTL = 5.0
"""What the system knows by itself comes without a time to live."""
UNLIMITED = float("inf")

Hosts = tuple[tuple[str, ...], float]
"""Addresses, and for how many seconds they count."""


async def look_up(name: DnsName) -> Answer:
    """The addresses behind a name, or what the trouble is.

    Asked are the system's servers, as its resolver would (search list included), or the one that
    the endpoint names. What the system knows without DNS, from its hosts file for example, is asked
    of the system itself when DNS does not know a name.
    """
    try:
        resolver = await _resolver(name.server)
        if name.kind == "srv":
            return await _services(resolver, name)
        hosts, ttl = await _hosts(resolver, name.name, is_system=not name.server)
    except (DNSException, OSError) as error:
        return Answer(trouble=_clause(error, name))
    return Answer(tuple(Record(_join(host, name.port)) for host in hosts), ttl)


async def _resolver(server: str) -> Resolver:
    """The resolver of the system, or one that asks only ``server``."""
    resolver = Resolver(configure=not server)
    if server:
        address = split_address(server)
        assert address is not None, "an endpoint names its server as host:port"
        resolver.nameservers = list(await _ask_system(address[0]))
        resolver.port = address[1]
    resolver.use_search_by_default = True
    resolver.timeout, resolver.lifetime = TRY_SECONDS, LOOKUP_SECONDS_MAX
    return resolver


async def _services(resolver: Resolver, name: DnsName) -> Answer:
    """The SRV records of a name. The root as a target says that there is no such service."""
    found = await resolver.resolve(name.name, SRV)
    services = [cast(dns.rdtypes.IN.SRV.SRV, service) for service in found]
    services = [service for service in services if service.target != root]
    if not services:
        return Answer(trouble="names no host")
    looked_up = await asyncio.gather(*(_host(resolver, one.target, found) for one in services))
    records = [
        Record(_join(host, one.port), one.priority, one.weight, _text(one.target))
        for one, (hosts, _) in zip(services, looked_up, strict=True)
        for host in hosts
    ]
    if not records:
        return Answer(trouble="names only hosts that no DNS server answers for")
    ttls = [ttl for _, ttl in looked_up]
    return Answer(tuple(records), min(found.chaining_result.minimum_ttl, *ttls))


async def _host(resolver: Resolver, target: Name, service: Found) -> Hosts:
    """The addresses of a host that a service names; its name when it has none.

    It is looked up where the service was, for only that server may know it, unless the server sent
    its addresses along. One that it knows nothing of stays a name, and whoever connects has the
    system look it up: nodes, for instance, answer for their own zone only. A host that nobody
    answers for in time is left out.
    """
    sent_along = [
        rows
        for kind in (A, AAAA)
        if (rows := service.response.get_rrset(service.response.additional, target, IN, kind))
    ]
    if sent_along:
        hosts = tuple(row.to_text() for rows in sent_along for row in rows)
        return hosts, min(rows.ttl for rows in sent_along)
    try:
        return await _hosts(resolver, target, is_system=False)
    except (NXDOMAIN, NoAnswer, NoNameservers):
        return (_text(target),), UNLIMITED
    except DNSException:
        return (), UNLIMITED


async def _hosts(resolver: Resolver, name: str | Name, *, is_system: bool) -> Hosts:
    """The A and AAAA records of a name. Raises DNSException when it has neither."""
    answers = await asyncio.gather(*(_try(resolver, name, kind) for kind in (A, AAAA)))
    found = [answer for answer in answers if isinstance(answer, Found)]
    if found:
        hosts = tuple(row.to_text() for answer in found for row in answer)
        return hosts, min(answer.chaining_result.minimum_ttl for answer in found)
    (error, *_) = [answer for answer in answers if isinstance(answer, DNSException)]
    if is_system and isinstance(error, (NXDOMAIN, NoAnswer)):
        try:
            return await _ask_system(str(name)), HOSTS_FILE_TTL
        except OSError:
            raise error from None
    raise error


async def _try(resolver: Resolver, name: str | Name, kind: RdataType) -> Found | DNSException:
    try:
        return await resolver.resolve(name, kind)
    except DNSException as error:
        return error


async def _ask_system(host: str) -> tuple[str, ...]:
    """The addresses of a host as any program finds them. Raises OSError."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


def _text(name: Name) -> str:
    return name.to_text(omit_final_dot=True)


def _join(host: str, port: int) -> str:
    """As the members of a cluster write their addresses.

    >>> _join("::1", 7400), _join("10.0.0.1", 7400)
    ('[::1]:7400', '10.0.0.1:7400')
    """
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _clause(error: DNSException | OSError, name: DnsName) -> str:
    """What is wrong with a name, to go on after it."""
    match error:
        case NXDOMAIN():
            return "does not exist"
        case NoAnswer():
            return "has no SRV records" if name.kind == "srv" else "has no address"
        case Timeout():
            return "cannot be looked up: no DNS server answers"
        case NoNameservers():
            answers = [answer for *_, answer in error.kwargs["errors"] if answer is not None]
            codes = {Rcode.to_text(answer.rcode()) for answer in answers} or {"nothing"}
            return f"cannot be looked up: DNS says {' and '.join(sorted(codes))}"
        case NoResolverConfiguration():
            return "cannot be looked up: this system names no DNS server"
        case OSError():
            return f"cannot be looked up: {name.server} is no DNS server"
    return f"cannot be looked up: {' '.join(str(error).split())[:200]}"
