"""Provides this node's handshake data and the addresses of its peers, and creates a new cluster.

Information about the cluster comes from three sources, in order of precedence:

1. The catalog.
2. The bootstrap record.
3. The node's startup options.
"""

from collections.abc import Callable, Iterable, Mapping

from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from kvorum_proto.net.endpoints import is_wildcard
from kvorum_proto.peer_pb2 import Bootstrap, PeerHello
from kvorum_server.auth.accounts import initial_accounts
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster, parse_addresses
from kvorum_server.config.options import Config
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.node.startup_checks import (
    address_of_member,
    check_first_start,
    check_restart,
    moved_members,
)
from kvorum_server.peers.handshake import LocalNode
from kvorum_server.placement.bootstrap import (
    choices_of,
    common_level,
    configured_choices,
    initial_replicas,
    make_bootstrap,
)
from kvorum_server.storage.wal import Position, WriteAheadLog
from kvorum_server.types import Contact, NodeId

LOST_LOG = "log quarantined: the node must join its cluster again"
WAS_RESET = "waiting for the restored node, or to be added with `kvorum member add`"


class LocalMember:
    """This node's address and peers. `recovered_end` is where the log ended at startup.
    `random_bits` generates the id of this process and that of a new cluster.
    """

    def __init__(
        self,
        *,
        config: Config,
        manager: ReplicaManager,
        wal: WriteAheadLog,
        recovered_end: Position,
        random_bits: Callable[[int], int],
    ) -> None:
        self._config = config
        self._manager = manager
        self._wal = wal
        self._recovered_end = recovered_end
        self._random_bits = random_bits
        self._process = random_bits(64)
        self._has_made_bootstrap = False
        self._is_starting = True
        self.joins = parse_addresses(config.join)
        """Addresses of members of the running cluster that this node should join."""
        self._must_join = ""
        """Why this node must not create a cluster, whatever its options are."""
        self._initial_cluster = _initial_cluster_of(config)

    # --- Startup ---

    def follow(self, initial_cluster: InitialCluster | None, joins: tuple[str, ...]) -> bool:
        """Store the result of DNS discovery: the nodes of a new cluster, or the addresses of an
        existing one. Return whether the result has changed.
        """
        before = self._initial_cluster, self.joins
        self._initial_cluster, self.joins = initial_cluster, joins
        return before != (initial_cluster, joins)

    def rejoin(self) -> None:
        """Prepare to rejoin the cluster as a new node after this node's write-ahead log was lost.

        Raise ConfigError if no other member is known.
        """
        self._only_join(LOST_LOG)
        if not self.joins:
            raise ConfigError(
                f"the log in {self._config.data} was quarantined (set aside as corrupt), so this "
                "node must rejoin its cluster instead of creating a new one; list members of that "
                "cluster in --join, or restore a backup"
            )

    def await_restored_cluster(self) -> None:
        """Prepare to receive the data of a restore, from a node that will dial this one."""
        self._only_join(WAS_RESET)

    def _only_join(self, reason: str) -> None:
        self._must_join = reason
        self.joins = self.joins or _others_in(self._initial_cluster, self._config.name)

    @property
    def is_joining(self) -> bool:
        return bool(self.joins or self._must_join)

    def waiting_reason(self) -> str:
        """Return why this node belongs to no cluster yet."""
        if self.joins and not self._must_join:
            return "waiting to be added with `kvorum member add`"
        return self._must_join or "waiting for the other initial nodes"

    def check_options(self) -> None:
        """Raise ConfigError if the options contradict the data directory."""
        manager = self._manager
        bootstrap = manager.bootstrap
        if bootstrap is not None:
            initial_names = {member.identity: member.name for member in bootstrap.members}
            own = manager.directory.name_of(manager.identity) or initial_names.get(manager.identity)
            initial_cluster = None if self.joins else self._initial_cluster
            check_restart(self._config, initial_cluster, bootstrap, own or "")
        elif not self.is_joining:
            check_first_start(self._config, self._initial_cluster)

    def note_leaders(self) -> None:
        """Record whether a replica has a leader. Call this periodically."""
        if self._is_starting:
            replicas = self._manager.replicas.values()
            self._is_starting = not any(one.consensus.has_leader_contact for one in replicas)

    # --- Used by peer streams ---

    def introduction(self) -> LocalNode:
        """Return this node's side of the peer handshake."""
        config = self._config
        manager = self._manager
        directory = manager.directory
        catalog = directory.catalog
        roster = None if catalog is None else catalog.roster
        bootstrap = manager.bootstrap if manager.has_bootstrapped else None
        configured = configured_choices(config, is_bootstrapper=self._is_bootstrapper)
        return LocalNode(
            name=config.name,
            identity=manager.identity,
            boot=manager.boot,
            supported_level=FEATURE_LEVEL,
            initial_cluster_hash=self._initial_cluster.hash if self._initial_cluster else b"",
            bootstrap=bootstrap,
            choices=configured if bootstrap is None else choices_of(bootstrap),
            process=self._process,
            log_end=self._wal.durable_end,
            recovered_end=self._recovered_end,
            address=self._advertised_address(),
            zone=config.zone,
            weight=config.weight,
            joining=self.is_joining,
            discovers=bool(config.discovery_srv),
            members=directory.contacts(),
            expected=frozenset(roster.expected if roster else ()),
            moved_names=roster.moved_names() if roster else {},
            removed=frozenset(roster.removed if roster else ()),
            removed_names=frozenset(
                member.name for member in (roster.removed.values() if roster else ())
            ),
            level=directory.level,
            accepts_plaintext=config.accepts_plaintext,
            is_starting=self._is_starting,
            initial_level=config.initial_level and max(OLDEST_LEVEL, config.initial_level),
            cores={group: replica.consensus for group, replica in manager.replicas.items()},
        )

    def _advertised_address(self) -> str:
        """Return the address at which other nodes should connect to this node. If the configured
        address is a wildcard such as ``0.0.0.0``, prefer this node's address from the member list
        or from ``initial_cluster``.
        """
        config = self._config
        configured = config.advertise or self._moved.get(config.name, config.listen)
        if not is_wildcard(configured):
            return configured
        _, known = self._manager.directory.addresses().get(self._manager.identity, ("", ""))
        named = self._initial_cluster.addresses if self._initial_cluster else {}
        return known or named.get(config.name, configured)

    def contacts(self, connected: int) -> list[Contact]:
        """Return the members to connect to, once for each possible address. If the `connected`
        peers are too few for a majority, include the addresses in the options.
        """
        known = self._manager.directory.contacts()
        if not known:
            known = self._contacts_without_catalog()
        else:
            identities = {contact.name: contact.identity for contact in known}
            if 2 * (connected + 1) <= len(known):
                # All members may have moved, and then moved back to the addresses in the options.
                configured = self._initial_cluster.members if self._initial_cluster else ()
                old = _members_at(configured, identities)
                known = (*old, *known, *map(Contact, self.joins))
            # Add the addresses in `initial_cluster` that were edited after the cluster was created.
            known += _members_at(self._moved.items(), identities)
            known += self._swapped_contacts(known)
        return [contact for contact in known if not self._is_this_node(contact)]

    def _contacts_without_catalog(self) -> tuple[Contact, ...]:
        bootstrap = self._manager.bootstrap
        known = tuple(Contact(address) for address in self.joins)
        if bootstrap is not None:
            return known + tuple(
                Contact(member.address, member.name, member.identity)
                for member in bootstrap.members
            )
        if known or self._initial_cluster is None:
            return known
        return tuple(Contact(address, name) for name, address in self._initial_cluster.members)

    def _is_this_node(self, contact: Contact) -> bool:
        config = self._config
        if contact.identity == self._manager.identity or contact.address == config.listen:
            return True
        # A contact from the options has no identity, and one from `--join` has no name either.
        if not contact.identity and contact.name == config.name:
            return True
        return not contact.name and contact.address == config.advertise

    def _swapped_contacts(self, known: tuple[Contact, ...]) -> tuple[Contact, ...]:
        """Return this node's old address as a contact for any `known` member whose stored address
        this node now listens on, in case the two have swapped.
        """
        own_address = next(
            (contact.address for contact in known if contact.identity == self._manager.identity), ""
        )
        listen_address = self._config.listen
        return tuple(
            Contact(own_address, contact.name, contact.identity)
            for contact in known
            if contact.address == listen_address
            and own_address not in ("", listen_address)
            and contact.identity != self._manager.identity
        )

    @property
    def _moved(self) -> Mapping[str, str]:
        return moved_members(self._initial_cluster, self._manager.bootstrap)

    def address(self) -> str:
        """Return this node's current address for peers, which may differ from the stored one, or ""
        if the node is not a member.
        """
        _, known = self._manager.directory.addresses().get(self._manager.identity, ("", ""))
        return address_of_member(self._config, self._moved, known) if known else ""

    # --- Bootstrap ---

    @property
    def _is_bootstrapper(self) -> bool:
        named = None if self.is_joining else self._initial_cluster
        return named is not None and self._config.name == named.bootstrapper

    def create_bootstrap(self, fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
        """Create the bootstrap record once, if this node is first in ``initial_cluster`` and all
        others are in `fresh`, the handshakes of nodes without a cluster. Otherwise return None.
        """
        if self._initial_cluster is None or not self._is_bootstrapper or self._has_made_bootstrap:
            return None
        config = self._config
        members = self._initial_cluster.members
        if any(name != config.name and name not in fresh for name, _ in members):
            return None
        self._has_made_bootstrap = True
        hellos = {**fresh, config.name: self.introduction().hello()}
        return make_bootstrap(
            cluster_id=self._random_bits(128).to_bytes(16, "big"),
            members=members,
            identities={name: hello.identity for name, hello in hellos.items()},
            zones={name: hello.zone for name, hello in hellos.items()},
            weights={name: hello.weight for name, hello in hellos.items()},
            partitions=config.partitions,
            replicas=initial_replicas(config, len(members)),
            protocol=config.protocol,
            write_quorum=config.write_quorum,
            initial_cluster_hash=self._initial_cluster.hash,
            settings=config,
            users=initial_accounts(config.initial_admin) if config.initial_admin else None,
            level=common_level(hellos[name] for name, _ in members),
        )


def configured_peer_addresses(config: Config) -> tuple[str, ...]:
    joins = parse_addresses(config.join)
    return joins or _others_in(_initial_cluster_of(config), config.name)


def _initial_cluster_of(config: Config) -> InitialCluster | None:
    return InitialCluster.parse(config.initial_cluster) if config.initial_cluster else None


def _members_at(
    named_addresses: Iterable[tuple[str, str]], identities: Mapping[str, NodeId]
) -> tuple[Contact, ...]:
    return tuple(
        Contact(address, name, identities[name])
        for name, address in named_addresses
        if name in identities
    )


def _others_in(initial_cluster: InitialCluster | None, own_name: str) -> tuple[str, ...]:
    named = () if initial_cluster is None else initial_cluster.members
    return tuple(address for name, address in named if name != own_name)
