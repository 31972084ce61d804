"""The steps of a node's startup that keep a restored cluster and its predecessor from both serving.

The node on which a cluster was restored has the data, but no log yet. As in any bootstrap, it waits
until all other members are empty, and then creates the bootstrap record with their identities. The
restored cluster therefore never serves while one of its members still takes part in the old one.

A node that the restore has omitted queries its members before it listens, and exits if it finds
the restored cluster.
"""

import asyncio
from contextlib import closing, suppress

from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, PeerFrame, PeerHello, PendingRestore
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.options import Config
from kvorum_server.node.local_member import LocalMember
from kvorum_server.node.restored_log import write_restored_log
from kvorum_server.peers.codec import MalformedFrame, parse_frame
from kvorum_server.peers.handshake import RESET_REMEDY, WIRE_VERSION, supersedes
from kvorum_server.peers.peer_connections import EXCHANGE, HELLO_SECONDS_MAX
from kvorum_server.storage.data_directory import LOG_DIRECTORY, is_log, state_owner
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.pending_restore import FILE, delete_pending, read_pending
from kvorum_server.transport.node_tls import NodeDialler
from kvorum_server.types import Contact, OperatorLog

RETRY_SECONDS = 0.25


class NotReady(Exception):
    """A member cannot join the restored cluster yet. The message has the reason and the remedy."""


async def complete_restore(config: Config, dialler: NodeDialler, log: OperatorLog) -> bool:
    """Create the log if this node has restored data. Return whether the node was reset instead, and
    so must wait for the restored one. Raise ConfigError after an interrupted restore.
    """
    if read_pending(config.data) is None:
        return False
    with closing(FileDisk(config.data / LOG_DIRECTORY)) as disk:
        pending = read_pending(config.data)  # a restore may have run until the lock was acquired
        assert pending is not None, "only a node deletes the file"
        if not pending.is_complete:
            raise ConfigError(
                f"a restore or reset of {config.data} was interrupted; repeat that command"
            )
        if not pending.ends:
            return True
        if state_owner(config.data):  # a restored state has no owner yet
            raise ConfigError(
                f"{config.data} was restored, but has its old data again; delete "
                f"{config.data / FILE} to use that data, or repeat the restore"
            )
        await _add_identities(pending, config, dialler, log)
        for file in filter(is_log, disk.path.iterdir()):  # from a crash in the next statement
            file.unlink()
        write_restored_log(disk, pending.bootstrap.restored_on, pending.bootstrap, pending.ends)
        delete_pending(config.data)
    return False


async def check_not_omitted(member: LocalMember, config: Config, dialler: NodeDialler) -> bool:
    """Raise ConfigError if a member serves a restored or recovered cluster, and no member serves
    this node's cluster. Otherwise return True.
    """
    own = member.introduction().hello()
    if own.fresh:
        return True
    contacts = [contact for contact in member.contacts(connected=0) if contact.name]
    queries = [asyncio.create_task(_hello_of(one, config, dialler)) for one in contacts]
    restored = None
    try:
        async for query in asyncio.as_completed(queries):
            with suppress(NotReady):
                hello = await query
                # A mistaken restore must not stop a serving cluster, even in a rolling restart.
                if hello.cluster_id == own.cluster_id and not hello.is_starting:
                    return True
                if supersedes(hello, own):
                    restored = hello
    finally:
        for query in queries:
            query.cancel()
        await asyncio.gather(*queries, return_exceptions=True)
    if restored is not None:
        raise ConfigError(
            f"{restored.name} serves the restored or recovered cluster "
            f"{restored.cluster_id.hex()}, but {config.data} belongs to cluster "
            f"{own.cluster_id.hex()}; to join the new cluster, run `kvorum-server reset` here and "
            f"`kvorum member add {own.name} {own.address}`, or `kvorum member replace` if it is "
            "a member; to continue the old cluster instead, stop the nodes of the new one first"
        )
    return True


async def _add_identities(
    pending: PendingRestore, config: Config, dialler: NodeDialler, log: OperatorLog
) -> None:
    bootstrap = pending.bootstrap
    own, *others = bootstrap.members
    if own.name != config.name:
        raise ConfigError(
            f"this node's --name is {config.name!r}, but {config.data} was restored for "
            f"{own.name!r}; correct --name, or repeat the restore"
        )
    own.zone, own.weight = config.zone, config.weight
    if config.initial_cluster:  # a node with a new disk compares this with its own option
        bootstrap.initial_cluster_hash = InitialCluster.parse(config.initial_cluster).hash
    reasons: dict[str, str] = {}

    async def is_ready(member: InitialMember) -> bool:
        try:
            contact = Contact(member.address, member.name)
            hello = await _hello_of(contact, config, dialler, is_restored=True)
            _check_empty(member, hello, bootstrap)
        except NotReady as error:
            if reasons.get(member.name) != str(error):
                reasons[member.name] = str(error)
                log.warning("restore waits", peer=member.name, reason=str(error))
            return False
        member.identity, member.zone, member.weight = hello.identity, hello.zone, hello.weight
        return True

    # Query all members each time, because one may be reset again while another is missing.
    while not all(await asyncio.gather(*map(is_ready, others))):
        await asyncio.sleep(RETRY_SECONDS)


async def _hello_of(
    member: Contact, config: Config, dialler: NodeDialler, *, is_restored: bool = False
) -> PeerHello:
    own = PeerHello(
        wire_version_min=WIRE_VERSION,
        wire_version_max=WIRE_VERSION,
        name=config.name,
        restored=is_restored,
        # With this name, a node of any release replies with its hello and opens no stream.
        expected_peer="(any empty node)",
    )
    try:
        async with asyncio.timeout(HELLO_SECONDS_MAX):
            stream = await dialler.open(member.address, EXCHANGE, transport=config.peer_transport)
            try:
                await stream.write(PeerFrame(hello=own).SerializeToString())
                hello = parse_frame(await stream.read() or b"").hello
            finally:
                await stream.close()
    except (MalformedFrame, StreamBroken, TimeoutError) as error:
        raise NotReady(
            f"{member.name} does not respond at {member.address} ({error or 'timeout'}); reset "
            "and start it, or repeat the restore with an --initial-cluster that omits it"
        ) from None
    if {hello.name, stream.names.node or hello.name} != {member.name}:
        raise NotReady(
            f"the node at {member.address} is not {member.name}; correct its name and its "
            "certificate, or repeat the restore with the right --initial-cluster"
        )
    return hello


def _check_empty(member: InitialMember, hello: PeerHello, bootstrap: Bootstrap) -> None:
    if hello.supported_level < bootstrap.level:
        raise NotReady(f"{member.name} runs an older release; upgrade it, and reset it")
    if not hello.fresh:
        raise NotReady(
            f"{member.name} still has the data of cluster {hello.cluster_id.hex()}; {RESET_REMEDY}"
        )
    if not hello.joining and hello.initial_cluster_hash != bootstrap.initial_cluster_hash:
        raise NotReady(f"{member.name} is set to create another cluster; {RESET_REMEDY}")
