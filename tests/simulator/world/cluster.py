"""The machines, network and clients of one run, connected to the checkers.

The set of nodes changes. A machine whose disk was wiped or replaced by an old copy becomes a new
node. The previous node is marked ``lost`` and stays in the list, because its votes and
acknowledgements still matter. A node may be lost or *spoiled* (corrupt, possibly undetected) only
while the other nodes are a quorum, because no guarantee holds otherwise.
"""

import itertools
import random
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from hashlib import blake2b

from kvorum_proto import peer_pb2
from kvorum_proto.command_pb2 import UNCERTAIN, Result
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.consensus.quorum import can_serve
from kvorum_server.events import Effects
from kvorum_server.placement.bootstrap import make_bootstrap
from kvorum_server.placement.roster import Roster
from kvorum_server.replica.state_hash import shared_rows
from kvorum_server.storage.errors import DiskFailure, DiskTooFull, EngineDamage, StorageError
from kvorum_server.storage.rows import Table, escape, table_prefix
from kvorum_server.types import Configuration, GroupId, NodeId
from tests.simulator.checks.checkers import Checkers, require
from tests.simulator.checks.limits import check_limits
from tests.simulator.checks.linearizability import Call
from tests.simulator.clients.bare_client import KEY_GROUP, Client, ClientContext, SimulatedClient
from tests.simulator.clients.library_user import LibraryUser
from tests.simulator.clients.process import Process
from tests.simulator.clients.watcher import Watcher
from tests.simulator.clients.workload import Workload
from tests.simulator.options import Options
from tests.simulator.world.frames import Frame
from tests.simulator.world.grpc_server import GrpcServer
from tests.simulator.world.network import Network
from tests.simulator.world.node import PORT, Node
from tests.simulator.world.peer_links import PeerLinks
from tests.simulator.world.scheduler import Scheduler
from tests.simulator.world.trace import Trace
from tests.simulator.world.wire import CLIENT_ENDPOINTS, Wire
from tests.simulator.world.world import Times, World

ROWS_EVERY = 5
"""The number of applied indexes between row comparisons."""

INVARIANTS_EVERY = 8
"""The number of turns between checks of a replica manager's own invariants."""

UNUSED_KEY = b"\xff ghost"
"""A key that no client uses."""

LIMITS_EVERY = 4
"""The number of turns between queue limit checks."""


class Cluster:
    """All components of one run except the fault injection."""

    check_interval_factor = 1
    """Makes the checks that read all rows less frequent."""

    leases_expire = True
    """Whether the workload's leases are all short enough to expire during the run."""

    def __init__(self, seed: int, options: Options, scheduler: Scheduler, trace: Trace) -> None:
        self.seed, self.options = seed, options
        self.scheduler = scheduler
        self.trace = trace
        self.checkers = Checkers()
        self.history: list[Call] = []
        self.turns = 0
        self.corrupt: set[tuple[int, GroupId]] = set()
        """The (node number, group) of each replica with an injected corrupt row, until rebuilt."""
        self.corrupted_groups: set[GroupId] = set()
        """The groups that have ever had a corrupt row."""
        self.faults: Counter[str] = Counter()
        self.on_end: Callable[[Node], None] = lambda node: None
        """Called when a process has exited and may be restarted."""
        self.on_members: Callable[[], None] = lambda: None
        """Called when a node has become a member, has learned of its removal, or cannot restart."""
        self.grpc_servers: list[GrpcServer] | None = None
        """The gRPC servers of all past and present processes; None if nodes serve no gRPC."""
        self.leaving: set[NodeId] = set()
        """The nodes whose removal was requested, which may take effect at any time."""
        self.promoting: set[NodeId] = set()
        """The nodes whose promotion was requested, which may take effect at any time."""
        self._configurations: dict[tuple[int, GroupId], Configuration] = {}
        """The last observed configuration of each group on each node."""
        self._compared: dict[tuple[int, GroupId], tuple[int, int]] = {}
        self._generator = random.Random(f"{seed} cluster")
        self.nodes: list[Node] = []
        self.clients: list[SimulatedClient] = []
        self.network: Network[Frame] = Network(
            scheduler,
            random.Random(f"{seed} network"),
            lambda source, target, frame: self.wire.deliver(source, target, frame),
            delay_min=options.delay_min,
            delay_mean=options.delay_mean,
            loss=options.loss,
            duplication=options.duplication,
            reordering=options.reordering,
            corruption=options.corruption,
            damaged=lambda source, target, frame: self.wire.damaged(source, target, frame),
        )
        identities = [self._generator.getrandbits(63) | 1 for _ in range(options.nodes)]
        self.bootstrap = _bootstrap(identities, options)
        self._world = World(
            options,
            scheduler,
            self.network,
            trace,
            self,
            self.bootstrap,
            _initial_cluster(self.bootstrap),
            seed,
            count=self.count,
        )
        self.endpoints = self._world.endpoints
        """The number of the node that listens at each address."""
        self.peer_links, self.wire = self._make_links(seed)
        for member in self.bootstrap.members:
            self.add_node(member.name, member.identity)
        self.clients += self._make_clients(seed)

    def _make_links(self, seed: int) -> tuple[PeerLinks, Wire]:
        peer_links = PeerLinks(
            self.options,
            self.scheduler,
            self.network,
            self.trace,
            random.Random(f"{seed} connections"),
            self.nodes,
            self.count,
        )
        wire = Wire(
            self.trace,
            random.Random(f"{seed} damage"),
            self.nodes,
            self.clients,
            peer_links,
            self.count,
        )
        return peer_links, wire

    @property
    def groups(self) -> range:
        """The catalog group and the key groups."""
        return range(1 + self.options.partitions)

    @property
    def key_groups(self) -> range:
        """The groups that store keys."""
        return self.groups[1:]

    @property
    def times(self) -> Times:
        """The times of log appends and clock jumps."""
        return self._world.times

    def links_changed(self) -> None:
        """Let the affected endpoints detect a link or machine change, some with a delay."""
        self.peer_links.links_changed()
        for node in self.nodes:
            for client in self.clients if node.clients else ():
                if not self.network.connected(node.number, client.endpoint):
                    assert node.clients is not None
                    node.clients.disconnect(client.endpoint)

    def count(self, fault: str) -> None:
        """Count an injected fault."""
        self.faults[fault] += 1

    @property
    def processes(self) -> list[Process]:
        """The simulated clients that run the real kvorum SDK instead of sending raw frames."""
        return [client for client in self.clients if isinstance(client, Process)]

    @property
    def watchers(self) -> list[Watcher]:
        """The clients that only watch."""
        return [client for client in self.clients if isinstance(client, Watcher)]

    # --- Membership ---

    def add_node(
        self, name: str, identity: int, *, is_copy: bool = False, port: int = PORT
    ) -> Node:
        """Add a machine with an empty disk, without starting it."""
        number = len(self.nodes) + 1
        node = Node(number, name, identity, self._world, port)
        node.is_copy = is_copy
        self.nodes.append(node)
        if not is_copy:
            self._world.numbers[identity] = node.number
            self._world.endpoints[node.address] = node.number
            self.peer_links.addresses[node.address] = node.number
        return node

    def end_copies(self) -> None:
        """Permanently stop all nodes that run on an old copy of a disk."""
        for node in self.machines:
            if node.is_copy:
                if node.alive:
                    node.crash(power_loss=False)
                node.lost = "an old copy of a disk"

    def new_identity(self) -> int:
        """Return a random identity for an empty disk."""
        return self._generator.getrandbits(63) | 1

    def point_addresses_at(self, nodes: Sequence[Node], others: Sequence[Node]) -> None:
        """Route each address to its own node if that is in `nodes`, else to one of `others`.

        A client may know only one address. If that machine is gone, the client can make progress
        only after the address is reassigned.
        """
        spare = itertools.cycle(others)
        own = {node.address: node for node in nodes}
        for address, number in list(self._world.endpoints.items()):
            present = self.nodes[number - 1]
            node = own.get(address) or (present if present in others else next(spare))
            if node is not present:
                self._world.endpoints[address] = node.number
                if present.clients is not None:
                    present.clients.hang_up()

    def node_of(self, identity: NodeId) -> Node:
        """Return the node that has or had `identity`."""
        return self.nodes[self._world.numbers[identity] - 1]

    @property
    def machines(self) -> list[Node]:
        """All nodes except those that can never run again, for example after a disk was wiped."""
        return [node for node in self.nodes if not node.lost]

    @property
    def members(self) -> list[Node]:
        """The cluster members that are not lost."""
        machines = (node for node in self.machines if not node.is_copy)
        return [
            node
            for node in machines
            if (node.has_joined or node.is_initial) and not node.was_removed
        ]

    def is_quorum(self, nodes: Iterable[Node], replaced: Collection[NodeId] = ()) -> bool:
        """Return whether `nodes` are a quorum in every configuration that a member uses, also
        after other nodes have taken the seats of the `replaced` members.
        """
        identities = {node.identity for node in nodes}
        configurations = {
            (group, configuration)
            for (number, group), configuration in self._configurations.items()
            if configuration.voters and not self.nodes[number - 1].lost
        }
        groups = {group for group, _ in configurations}
        return (
            len(groups) == len(self.groups)
            and all(
                can_serve(
                    configuration,
                    {one.replica for one in configuration.members if one.identity in identities},
                )
                for _, configuration in configurations
            )
            and all(
                self._is_quorum_size(len(voters.difference(replaced) & identities), len(voters))
                for voters in self._wanted({one for _, one in configurations})
                if voters
            )
        )

    def _is_quorum_size(self, present: int, voters: int) -> bool:
        """Return whether `present` running nodes suffice for a group with `voters` voting members.

        They must be a majority. If ``write_quorum`` is set, they must also be enough to commit and
        to elect a leader with that setting.
        """
        writers = min(self.options.config.write_quorum, voters)
        return 2 * present > voters and (
            not writers or present >= max(writers, voters - writers + 1)
        )

    def _wanted(self, configurations: Iterable[Configuration]) -> Iterator[set[NodeId]]:
        """Yield each set of voters that some group may have after the pending membership changes.

        `configurations` are the current configurations of the groups.
        """
        promoting = {identity for identity in self.promoting if not self.node_of(identity).lost}
        roster = self.roster()
        placements = {} if roster is None else roster.placements
        # A placement lists the nodes that the cluster intends to use for one group.
        for placement in placements.values():
            voters = {seat.identity for seat in placement.seats if seat.voter}
            yield voters
            yield voters - self.leaving
            yield voters | promoting
        for configuration in configurations:
            voters = {
                one.identity for one in configuration.members if one.replica in configuration.voters
            }
            yield voters - self.leaving

    def roster(self) -> Roster | None:
        """Return the member list of the most up-to-date catalog replica."""
        catalogs = [
            node.manager.directory.catalog
            for node in self.members
            if node.manager is not None and node.manager.directory.catalog is not None
        ]
        newest = max(catalogs, key=lambda one: one.status().applied_index, default=None)
        return None if newest is None else newest.roster

    def tolerates_loss_of(self, victim: Node) -> bool:
        """Return whether the uncorrupted members are a quorum without `victim`."""
        return self.is_quorum(
            node for node in self.members if node is not victim and not node.is_corrupt
        )

    def may_leave(self, identity: NodeId) -> bool:
        """Return whether the node `identity` can be removed without risking the cluster's quorum.

        If so, add it to ``leaving``. Nodes with injected corruption do not count toward the quorum.
        """
        return self._try_reserve(self.leaving, identity)

    def may_vote(self, identity: NodeId) -> bool:
        """Return whether the node `identity` can become a voter without risking the quorum.

        If so, add it to ``promoting``. Nodes with injected corruption do not count toward the
        quorum.
        """
        return self._try_reserve(self.promoting, identity)

    def _try_reserve(self, pending: set[NodeId], identity: NodeId) -> bool:
        if identity in pending:
            return True
        pending.add(identity)
        has_quorum = self.is_quorum(node for node in self.members if not node.is_corrupt)
        if not has_quorum:
            pending.discard(identity)
        return has_quorum

    def _make_clients(self, seed: int) -> list[SimulatedClient]:
        """Create the clients, at least half of which use the real library."""
        workload = Workload(
            self.options,
            random.Random(f"{seed} workload"),
            random.Random(f"{seed} leases"),
        )
        context = ClientContext(
            options=self.options,
            scheduler=self.scheduler,
            network=self.network,
            nodes=self._world.endpoints,
            workload=workload,
            history=self.history,
            trace=self.trace,
        )
        clients: list[SimulatedClient] = []
        bare_clients = self._generator.randrange(self.options.clients // 2 + 1)
        for number in range(self.options.clients):
            endpoint = CLIENT_ENDPOINTS + number
            generator = random.Random(f"{seed} client {number}")
            client: SimulatedClient
            if number < bare_clients:
                client = Client(endpoint, context, generator)
            else:
                client = self._make_process(endpoint, context, generator)
            client.reads = 1.0 if number % 3 == 1 else self.options.reads
            client.budget = self.options.operations_max // self.options.clients
            clients.append(client)
        for number in range(self.options.watchers):
            generator = random.Random(f"{seed} watcher {number}")
            endpoint = CLIENT_ENDPOINTS + len(clients)
            clients.append(Watcher(endpoint, context, generator, generator.choice((0.0, 0.1, 0.5))))
        return clients

    def _make_process(
        self, endpoint: int, context: ClientContext, generator: random.Random
    ) -> Process:
        return Process(
            endpoint,
            LibraryUser(context, generator).run,
            scheduler=self.scheduler,
            network=self.network,
            nodes=self.endpoints,
            trace=self.trace,
            generator=generator,
            think_mean=self.options.think_mean,
            follower_reads=self.options.follower_reads,
        )

    def start(self) -> None:
        """Start all machines and clients."""
        for node in self.nodes:
            node.start()
        self.links_changed()
        for client in self.clients:
            client.start()

    # --- Observer callbacks ---

    def started(self, node: Node) -> None:
        """Report to the checkers that `node` has started, and start its gRPC server if enabled."""
        assert node.recovered is not None
        assert node.manager is not None
        self._compared = {
            at: position for at, position in self._compared.items() if at[0] != node.number
        }
        for group, replica in node.manager.replicas.items():
            # The crash may have lost an unsynced configuration.
            self._configurations[node.number, group] = replica.consensus.configuration
        if not node.is_copy:
            self.checkers.started(node.name, node.recovered)
        if self.grpc_servers is not None:
            node.grpc = GrpcServer(
                node.core, self._world, number=node.number, incarnation=node.incarnation
            )
            self.grpc_servers.append(node.grpc)

    def turn_finished(self, node: Node, effects: Effects) -> None:
        """Check the invariants after `node` has processed a batch of events.

        `effects` are the resulting log writes and messages, which have not been performed yet.
        """
        self.turns += 1
        if node.is_copy:
            return
        assert node.manager is not None
        if effects.append is not None:
            self.checkers.appended(node.identity, effects.append.records)
            self._world.appended(KEY_GROUP, effects.append.records)
        for envelopes in effects.messages.values():
            for envelope in envelopes:
                self.checkers.promised(node.identity, envelope)
        if node.stopping and self.options.graceful == 1:
            _check_handover(node, effects)
        if self.turns % (INVARIANTS_EVERY * self.check_interval_factor) == 0:
            node.manager.check_invariants()
        for transition in effects.transitions:
            if transition.name == "state lost" and node.reclaims:
                self._check_discard(node, transition.group)
            elif transition.name in ("states differ", "state lost"):
                # The product also compares states, and may detect only injected corruption.
                known = transition.group in self.corrupted_groups
                require(known, f"{node.name}: {transition.name} {transition.details}")
        if node.manager.has_bootstrapped and not node.has_joined:
            node.has_joined = True
            self.on_members()
        for group, replica in node.manager.replicas.items():
            if self.turns % LIMITS_EVERY == 0:
                check_limits(node.name, replica, node.manager.config)
            status = replica.consensus.status()
            self._configurations[node.number, group] = status.configuration
            if replica.consensus.rebuilding:
                self.corrupt.discard((node.number, group))
                # The replacement state may have a lower applied index.
                self.checkers.nodes[node.identity].seen.pop(group, None)
                continue
            if replica.machine.unfinished:
                continue
            machine = replica.machine.status()
            self.checkers.check_status(node.identity, group, status, machine)
            position = (replica.space, machine.applied_index)
            rows_every = ROWS_EVERY * self.check_interval_factor
            is_due = machine.applied_index and machine.applied_index % rows_every == 0
            if is_due and self._compared.get((node.number, group)) != position:
                self._compared[node.number, group] = position
                self.compare_rows(node, group)

    def _check_discard(self, node: Node, group: GroupId) -> None:
        """Check that the cluster did not need the state that a reclaim has discarded."""
        self.count("stranded replica discarded")
        what = f"{node.name} discarded its state of group {group}"
        require(node.core.manager.disk_full, f"{what}, although its disk is not full")
        # The last process of a node that is down shows what the node can recover.
        intact = {
            other: replica.consensus.commit
            for other in self.members
            if (replica := other.core.manager.replicas.get(group))
            and not replica.consensus.rebuilding
        }
        own = node.core.manager.replicas[group]
        lag = max(intact.values(), default=-1) - own.applied[0]
        require(lag >= 0, f"{what}, which was the newest copy")
        configuration = own.consensus.configuration
        others = {
            one.replica for one in configuration.members if self.node_of(one.identity) in intact
        }
        require(lag > 0 or can_serve(configuration, others), f"{what}, which the quorum needs")

    def compare_rows(self, node: Node, group: GroupId) -> None:
        """Check that the replica of `group` on `node` stores the same data as the other replicas.

        Replicas are compared at the same applied index. Corrupt and rebuilding replicas are
        skipped, as are those in the middle of a large delete.
        """
        replica = None if node.manager is None else node.manager.replicas.get(group)
        if replica is None or replica.consensus.rebuilding or node.engine.is_corrupt:
            return
        if (node.number, group) in self.corrupt or replica.machine.unfinished:
            return
        digest = blake2b(digest_size=8)
        for key, value in shared_rows(node.engine, replica.space):
            digest.update(b"%d %d " % (len(key), len(value)) + key + value)
        applied = replica.machine.status().applied_index
        self.checkers.check_rows(node.identity, group, applied, digest.digest())

    def corrupt_rows(self, node: Node, group: GroupId) -> None:
        """Corrupt a replica by inserting a row that no client wrote."""
        assert node.manager is not None
        self.trace.note(node.name, f"group {group}: a row was corrupted")
        start = table_prefix(node.manager.replicas[group].space, Table.CURRENT)
        node.engine.write({start + escape(UNUSED_KEY): b"rot"})
        self.corrupt.add((node.number, group))
        self.corrupted_groups.add(group)

    def synced(self, node: Node, writes: int) -> None:
        """Report to the checkers that the oldest `writes` unsynced writes of `node` are durable."""
        if not node.is_copy:
            self.checkers.synced(node.identity, writes)

    def dials(self, node: Node, address: str) -> None:
        """Connect `node` to the peer at `address`, and reconnect whenever the stream ends."""
        self.peer_links.dial(node, address)

    def removed(self, node: Node) -> None:
        """Stop `node`, which has learned that it was removed from the cluster.

        The first time, the fault injector is allowed to restart the node. The second time, the node
        stops permanently.
        """
        self.count("removed node exits")
        node.crash(power_loss=False)
        self.links_changed()
        if node.was_removed:
            node.lost = "removed from the cluster"
        else:
            node.was_removed = True
            self.on_members()
            self.on_end(node)

    def ended(self, node: Node, error: StorageError | None) -> None:
        """Handle the exit of the process of `node`, which `error` caused unless it is None.

        If the node's log is corrupt, the node stops permanently. Otherwise it can be restarted.
        """
        if error is not None and not isinstance(error, DiskFailure | DiskTooFull | EngineDamage):
            require(
                node.is_corrupt, f"{node.name} reported corruption that was not injected: {error}"
            )
            self.count(f"node exit on {type(error).__name__}")
            node.lost = str(error)
        self.links_changed()
        if node.lost:
            self.on_members()
        else:
            self.on_end(node)

    # --- Convergence ---

    @property
    def is_healthy(self) -> bool:
        """Whether all members are running and in contact with a leader of each group."""
        return all(
            node.manager is not None
            and not node.stopping
            and set(self.groups)
            == {
                group
                for group, replica in node.manager.replicas.items()
                if replica.consensus.leader is not None
            }
            for node in self.members
        )

    def converged(self, nodes: Sequence[Node] | None = None) -> str:
        """Describe what prevents convergence, or return an empty string.

        `nodes` defaults to all members. They have converged when each group's replicas among them
        have applied the same entries and all leases have ended.
        """
        nodes = self.members if nodes is None else nodes
        for group in self.groups:
            configuration = self.newest_configuration(group, nodes)
            if configuration is None:
                return f"no node has a replica of group {group}"
            if configuration.is_joint:
                return f"group {group} is still changing its configuration"
            applied = set()
            for node in nodes:
                if not configuration.replica_of(node.identity):
                    continue
                replica = None if node.manager is None else node.manager.replicas.get(group)
                if replica is None or replica.consensus.rebuilding:
                    return f"{node.name} has no replica of group {group} or is rebuilding it"
                if replica.machine.unfinished:
                    return f"{node.name} is still deleting keys of group {group}"
                status = replica.machine.status()
                if status.leases and self.leases_expire:
                    return f"{node.name} still has {status.leases} leases in group {group}"
                applied.add(status.applied_index)
            if len(applied) > 1:
                return (
                    f"the replicas of group {group} have different applied indexes: "
                    f"{sorted(applied)}"
                )
        return ""

    def newest_configuration(self, group: GroupId, nodes: Iterable[Node]) -> Configuration | None:
        """Return the newest configuration of `group` that any of `nodes` has applied."""
        replicas = [
            node.manager.replicas[group] for node in nodes if node.holds(group) and node.manager
        ]
        newest = max(replicas, key=lambda one: one.applied_configuration_index, default=None)
        return None if newest is None else newest.applied_configuration

    def holders(self, group: GroupId) -> list[Node]:
        """Return the nodes that hold a replica in the group's configuration."""
        configuration = self.newest_configuration(group, self.members)
        return [
            node
            for node in self.members
            if node.holds(group) and configuration and configuration.replica_of(node.identity)
        ]


def _check_handover(node: Node, effects: Effects) -> None:
    """Check that a node that stops gracefully leaves no outcome unknown."""
    for reply in effects.replies:
        for result in reply.results:
            error = Result.FromString(result).error
            require(
                error.code != UNCERTAIN,
                f"{node.name} stopped gracefully but left the outcome of a request unknown",
            )


def _bootstrap(identities: list[int], options: Options) -> peer_pb2.Bootstrap:
    node_count = len(identities)
    names = [f"n{number}" for number, _ in enumerate(identities, 1)]
    members = tuple((name, f"{name}:7400") for name in names)
    has_spare_nodes = options.partitions > 1 or options.resize_every
    return make_bootstrap(
        cluster_id=b"simulated".ljust(16),
        members=members,
        identities=dict(zip(names, identities, strict=True)),
        partitions=options.partitions,
        replicas=min(options.replicas, node_count) if has_spare_nodes else node_count,
        protocol=options.config.protocol,
        initial_cluster_hash=InitialCluster.parse(
            ",".join(f"{name}={name}:7400" for name in names)
        ).hash,
        settings=options.config,
        level=options.config.initial_level or FEATURE_LEVEL,
        write_quorum=options.config.write_quorum,
        zones={name: options.config_of(name).zone for name in names},
        weights={name: options.config_of(name).weight for name in names},
    )


def _initial_cluster(bootstrap: peer_pb2.Bootstrap) -> str:
    return ",".join(f"{member.name}={member.address}" for member in bootstrap.members)
