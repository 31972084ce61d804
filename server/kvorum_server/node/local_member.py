"""This node as a member: what it says of itself, whom it wants streams with, what it may found.

What is known of the cluster comes from three places, and the surer one counts: the catalog, the
bootstrap record, and what the operator has said at the start.
"""

from collections.abc import Callable, Iterable, Mapping

from kvorum_proto.peer_pb2 import Bootstrap, PeerHello
from kvorum_server.config import Config, ConfigError
from kvorum_server.initial_cluster import InitialCluster, is_everywhere, parse_addresses
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.node.startup_checks import (
    address_of_member,
    check_first_start,
    check_restart,
    moved_members,
)
from kvorum_server.peers.handshake import Self
from kvorum_server.placement.bootstrap import choices_of, choices_told, common_level, make_bootstrap
from kvorum_server.storage.wal import Position, WriteAheadLog
from kvorum_server.types import FEATURE_LEVEL, Contact, NodeId


class LocalMember:
    """``random_bits`` draws numbers that nobody else has: of this process, and of a new cluster."""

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
        self._has_founded = False
        self.joins = parse_addresses(config.join)
        """Members of a running cluster that this node shall join."""
        self._initial_cluster = _initial_cluster_of(config)

    # --- How it begins ---

    def follow(self, initial_cluster: InitialCluster | None, joins: tuple[str, ...]) -> bool:
        """Takes over what DNS says of the nodes; whether that is news."""
        before = self._initial_cluster, self.joins
        self._initial_cluster, self.joins = initial_cluster, joins
        return before != (initial_cluster, joins)

    def join_again(self) -> None:
        """The log of this node was lost: it can only come back as a new one, through the others.
        Raises ConfigError.
        """
        self.joins = self.joins or _others_in(self._initial_cluster, self._config.name)
        if not self.joins:
            raise ConfigError(
                f"{self._config.data} has a quarantined log: this node belonged to a cluster and "
                "must not found another one; name members of it in --join, or restore a backup"
            )

    def check_beginning(self) -> None:
        """Raises ConfigError when the node was told something else than its directory says."""
        manager, bootstrap = self._manager, self._manager.bootstrap
        if bootstrap is not None:
            born = {member.identity: member.name for member in bootstrap.members}
            own = manager.directory.name_of(manager.identity) or born.get(manager.identity)
            text = None if self.joins else self._initial_cluster
            check_restart(self._config, text, bootstrap, own or "")
        elif not self.joins:
            check_first_start(self._config, self._initial_cluster)

    # --- What its peers ask ---

    def introduction(self) -> Self:
        """What it says of itself."""
        config, manager = self._config, self._manager
        directory = manager.directory
        catalog = directory.catalog
        roster = None if catalog is None else catalog.roster
        bootstrap = manager.bootstrap if manager.has_bootstrapped else None
        told = choices_told(config, founds=self._is_founder)
        return Self(
            name=config.name,
            identity=manager.identity,
            boot=manager.boot,
            supported_level=FEATURE_LEVEL,
            initial_cluster_hash=self._initial_cluster.hash if self._initial_cluster else b"",
            bootstrap=bootstrap,
            choices=told if bootstrap is None else choices_of(bootstrap),
            process=self._process,
            log_end=self._wal.durable_end,
            recovered_end=self._recovered_end,
            address=self._reached_at(),
            zone=config.zone,
            weight=config.weight,
            joining=bool(self.joins),
            discovers=bool(config.discovery_srv),
            members=directory.contacts(),
            expected=frozenset(roster.expected if roster else ()),
            removed=frozenset(roster.removed if roster else ()),
            removed_names=frozenset(
                one.name for one in (roster.removed.values() if roster else ())
            ),
            level=directory.level,
            accepts_plaintext=config.accepts_plaintext,
            initial_level=config.initial_level,
        )

    def _reached_at(self) -> str:
        """Where others reach it, as far as it knows: that it listens everywhere says nothing."""
        config = self._config
        told = config.advertise or self._moved.get(config.name, config.listen)
        if not is_everywhere(told):
            return told
        _, known = self._manager.directory.addresses().get(self._manager.identity, ("", ""))
        named = self._initial_cluster.addresses if self._initial_cluster else {}
        return known or named.get(config.name, told)

    def contacts(self, connected: int) -> list[Contact]:
        """The nodes that it wants a stream with; it has one with so many.

        The members, as far as it knows them; before it has a catalog, those whom its bootstrap
        record or its operator names. Members may have moved: what the operator says of that counts
        as well, and every address that he names while this node is without most of them.
        """
        manager, bootstrap = self._manager, self._manager.bootstrap
        known = manager.directory.contacts()
        if not known:
            known = tuple(Contact(address) for address in self.joins)
            if bootstrap is not None:
                named = bootstrap.members
                known += tuple(Contact(one.address, one.name, one.identity) for one in named)
            elif not known and self._initial_cluster is not None:
                members = self._initial_cluster.members
                known = tuple(Contact(address, name) for name, address in members)
        else:
            identities = {contact.name: contact.identity for contact in known}
            if 2 * (connected + 1) <= len(known):
                # Perhaps all have moved, and back again: old addresses are better than none.
                text = self._initial_cluster.members if self._initial_cluster else ()
                old = _members_at(text, identities)
                known = (*old, *known, *map(Contact, self.joins))
            known += _members_at(self._moved.items(), identities)
            known += self._exchanged(known)
        return [
            contact
            for contact in known
            if contact.identity != manager.identity
            and (contact.identity or contact.name != self._config.name)
            and contact.address != self._config.listen
            and (contact.name or contact.address != self._config.advertise)
        ]

    def _exchanged(self, known: tuple[Contact, ...]) -> tuple[Contact, ...]:
        """A member whose address this node has today may have taken the one that this node had."""
        own = next((one.address for one in known if one.identity == self._manager.identity), "")
        here = self._config.listen
        return tuple(
            Contact(own, one.name, one.identity)
            for one in known
            if one.address == here
            and own not in ("", here)
            and one.identity != self._manager.identity
        )

    @property
    def _moved(self) -> Mapping[str, str]:
        return moved_members(self._initial_cluster, self._manager.bootstrap)

    def address(self) -> str:
        """Where the others should reach it; empty while the cluster does not know it."""
        _, known = self._manager.directory.addresses().get(self._manager.identity, ("", ""))
        return address_of_member(self._config, self._moved, known) if known else ""

    # --- A new cluster ---

    @property
    def _is_founder(self) -> bool:
        """Whether this node makes the bootstrap record if there is none yet."""
        named = None if self.joins else self._initial_cluster
        return named is not None and self._config.name == named.starter

    def found(self, fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
        """The bootstrap record, once, when this node is the first-named one and all have
        reported.
        """
        if self._initial_cluster is None or not self._is_founder or self._has_founded:
            return None
        config, members = self._config, self._initial_cluster.members
        if not {name for name, _ in members} - {config.name} <= set(fresh):
            return None
        self._has_founded = True
        hellos = {**fresh, config.name: self.introduction().hello()}
        return make_bootstrap(
            cluster_id=self._random_bits(128).to_bytes(16, "big"),
            members=members,
            identities={name: hello.identity for name, hello in hellos.items()},
            zones={name: hello.zone for name, hello in hellos.items()},
            weights={name: hello.weight for name, hello in hellos.items()},
            partitions=config.partitions,
            replicas=min(config.replicas, len(members)),
            protocol=config.protocol,
            write_quorum=config.write_quorum,
            initial_cluster_hash=self._initial_cluster.hash,
            settings=config,
            level=common_level(hellos[name] for name, _ in members),
        )


def named_others(config: Config) -> tuple[str, ...]:
    """Where other nodes of the cluster may be, as the operator has named them."""
    joins = parse_addresses(config.join)
    return joins or _others_in(_initial_cluster_of(config), config.name)


def _initial_cluster_of(config: Config) -> InitialCluster | None:
    return InitialCluster.parse(config.initial_cluster) if config.initial_cluster else None


def _members_at(
    places: Iterable[tuple[str, str]], identities: Mapping[str, NodeId]
) -> tuple[Contact, ...]:
    """Those of the named places (name, address) that are of members."""
    return tuple(
        Contact(address, name, identities[name]) for name, address in places if name in identities
    )


def _others_in(initial_cluster: InitialCluster | None, own_name: str) -> tuple[str, ...]:
    named = () if initial_cluster is None else initial_cluster.members
    return tuple(address for name, address in named if name != own_name)
