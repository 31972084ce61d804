"""Who may speak with whom: the first frame of every stream between two nodes, and what it decides.

Both sides send a PeerHello and judge the other's. A refusal is one line that says what to do; the
refusing side closes the stream with it. Only a node that is still *fresh* takes a refusal as
final and stops (its operator is watching its first start); a node that belongs to a cluster logs
it and goes on, so that no stranger can stop a healthy member.

A data directory counts its starts and every process draws a number, so that two processes on copies
of one directory are told apart as soon as one peer has heard both. Nodes also tell each other how
far their logs are durable, in the hello and once a second while they grow: a directory that comes
back and ended before that when it was opened is an old copy, with votes and entries missing, and is
not let in, whatever it writes from then on. Peers keep this in memory: they recognise a copy as
long as they live, not after a restart of their own.

The bootstrap record that a fresh node takes over is made once, by the first-named initial node,
when all have reported (see ``placement/bootstrap.py``).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvorum_proto.peer_pb2 import Bootstrap, LogPosition, PeerHello
from kvorum_server.types import Contact

WIRE_VERSION_MIN = 1
WIRE_VERSION_MAX = 1


class HandshakeRejected(Exception):
    """The other node must not speak with this one; the message names the reason and the remedy."""


class Removed(HandshakeRejected):
    """Never again: the cluster has decided that the other node is no member any more."""


class NotExpected(HandshakeRejected):
    """Not yet: an operator can still let the other node in."""


@dataclass(frozen=True, slots=True)
class Self:
    """What this node says of itself."""

    name: str
    identity: int
    boot: int
    supported_level: int
    initial_cluster_hash: bytes
    bootstrap: Bootstrap | None
    choices: Mapping[str, str] = field(default_factory=dict)
    """How its cluster agrees, by option; before there is one, as far as the node was told."""
    process: int = 0
    """Drawn anew at every start."""
    log_end: tuple[int, int] = (0, 0)
    """Segment and offset up to which its write-ahead log is durable."""
    recovered_end: tuple[int, int] = (0, 0)
    """Where the log ended when the process opened it."""
    address: str = ""
    zone: str = ""
    weight: int = 1
    joining: bool = False
    """Whether it was started to join a running cluster."""
    discovers: bool = False
    """Whether it knows the other nodes from DNS, which may change."""
    members: tuple[Contact, ...] = ()
    """The members as its catalog has them; those of the bootstrap record while it has none."""
    expected: frozenset[str] = frozenset()
    """Names of nodes that may join."""
    removed: frozenset[int] = frozenset()
    """Identities that were members and never will be again."""
    removed_names: frozenset[str] = frozenset()
    """The names that these had; others may have them today."""
    level: int = 1
    """The feature level of its cluster: whoever joins has to support it."""
    initial_level: int = 0
    """The highest feature level at which a new cluster may start; 0 = no limit."""
    accepts_plaintext: bool = False

    def hello(self) -> PeerHello:
        """The first frame of a stream."""
        return PeerHello(
            wire_version_min=WIRE_VERSION_MIN,
            wire_version_max=WIRE_VERSION_MAX,
            cluster_id=self.bootstrap.cluster_id if self.bootstrap is not None else b"",
            identity=self.identity,
            boot=self.boot,
            supported_level=self.supported_level,
            initial_level=self.initial_level,
            name=self.name,
            initial_cluster_hash=self.initial_cluster_hash,
            fresh=self.bootstrap is None,
            choices=self.choices,
            process=self.process,
            address=self.address,
            zone=self.zone,
            weight=self.weight,
            joining=self.joining,
            accepts_plaintext=self.accepts_plaintext,
            log_end=LogPosition(segment=self.log_end[0], offset=self.log_end[1]),
            recovered_end=LogPosition(segment=self.recovered_end[0], offset=self.recovered_end[1]),
        )


def position(message: LogPosition) -> tuple[int, int]:
    """A place in a log as a pair that can be compared."""
    return message.segment, message.offset


def judge(
    own: Self,
    other: PeerHello,
    before: PeerHello | None = None,
    reached: tuple[int, int] = (0, 0),
) -> None:
    """Raises Refused unless the two may speak.

    ``before`` is the last hello of the same identity, ``reached`` the furthest place in its log
    that it has ever told this process of.

    >>> own = Self("n1", 7, 1, 1, b"hash", None)
    >>> try:
    ...     judge(own, PeerHello(wire_version_min=1, wire_version_max=1, name="n2", identity=7))
    ... except HandshakeRejected as refusal:
    ...     print(str(refusal).split(":")[0])
    n1 and n2 have the same identity
    """
    if other.wire_version_min > WIRE_VERSION_MAX or other.wire_version_max < WIRE_VERSION_MIN:
        raise HandshakeRejected(
            f"{other.name} speaks wire versions {other.wire_version_min} to "
            f"{other.wire_version_max}, {own.name} {WIRE_VERSION_MIN} to {WIRE_VERSION_MAX}; "
            "upgrade the older node"
        )
    if other.identity == own.identity and other.name == own.name:
        raise HandshakeRejected(
            f"{own.name} has met itself or a copy of its data directory; check --listen and "
            "--initial-cluster, and give every node a --data directory of its own"
        )
    if other.identity == own.identity:
        raise HandshakeRejected(
            f"{own.name} and {other.name} have the same identity: one data directory is a copy of "
            f"the other; give {other.name} an empty --data directory"
        )
    if before is not None and _is_another_copy(other, before):
        raise HandshakeRejected(
            f"another process runs with the identity of {other.name}: one data directory is an old "
            "or second copy of the other; stop one of them and remove its copy"
        )
    if other.identity in own.removed:
        _refuse_removed(own, other)
    # A process that was let in has written more since than what it began with.
    is_known = before is not None and (before.boot, before.process) == (other.boot, other.process)
    if position(other.recovered_end) < reached and not is_known:
        raise HandshakeRejected(
            f"the data directory of {other.name} is an old copy: its log ends before what "
            f"{other.name} had made durable, so it may have forgotten votes and entries; give it "
            f"an empty --data directory and run `kvorum member replace {other.name}`"
        )
    if own.bootstrap is None:
        _judge_as_fresh(own, other)
    else:
        _judge_as_member(own, own.bootstrap, other)


def check_certificate(other: PeerHello, certified: str) -> None:
    """Raises NotExpected when a node gives another name than its certificate, if it has one."""
    if certified and other.name != certified:
        raise NotExpected(
            f"{other.name} has the certificate of {certified}: give it one of its own, with "
            f"`kvorum cert node {other.name}`"
        )


def judge_name(own: Self, other: PeerHello) -> None:
    """Raises NotExpected for a removed node that comes with another identity than it had.

    The name is certain, the identity is what a node says. It is no final refusal: our copy of the
    catalog may not tell yet that a node of this name has joined again.
    """
    present = {member.name for member in own.members} | own.expected
    if other.name in own.removed_names - present:
        raise NotExpected(
            f"{other.name} was removed from the cluster of {own.name}; to bring it back, give it "
            f"an empty --data directory and run `kvorum member add {other.name} {other.address}`"
        )


def _is_another_copy(hello: PeerHello, before: PeerHello) -> bool:
    """A data directory counts its starts: none comes twice, and later ones are higher."""
    return hello.boot < before.boot or (
        hello.boot == before.boot and hello.process != before.process
    )


def _judge_as_fresh(own: Self, other: PeerHello) -> None:
    if own.joining:
        if other.fresh:
            raise NotExpected(
                f"{other.name} belongs to no cluster yet; name members of the cluster in --join"
            )
        return
    if other.joining and other.fresh:
        raise NotExpected(f"the cluster of {own.name} is not complete yet; wait for its nodes")
    if other.joining:
        return  # A member that has joined later knows no such text; it judges this node.
    if other.initial_cluster_hash != own.initial_cluster_hash and own.discovers:
        raise NotExpected(
            f"{own.name} and {other.name} have found different SRV records; waiting until they "
            "find the same"
        )
    if other.initial_cluster_hash != own.initial_cluster_hash:
        raise HandshakeRejected(
            f"{own.name} and {other.name} were started with different --initial-cluster texts; "
            "give all initial nodes the same text"
        )
    if option := _contradiction(own, other):
        raise HandshakeRejected(
            f"{own.name} and {other.name} were started with different values of {option}; give all "
            "initial nodes the same"
        )


def _judge_as_member(own: Self, bootstrap: Bootstrap, other: PeerHello) -> None:
    """The bootstrap record is the proof of membership: a node that has it and was not removed may
    speak, also while our copy of the catalog does not know it yet.
    """
    if other.cluster_id and other.cluster_id == bootstrap.recovered_from:
        raise HandshakeRejected(
            f"the data directory of {other.name} belongs to the cluster that the one of {own.name} "
            f"was recovered from, and must not come back; remove it, give {other.name} an empty "
            f"--data directory and run `kvorum member add {other.name} {other.address}`"
        )
    if not other.fresh and other.cluster_id != bootstrap.cluster_id:
        raise HandshakeRejected(
            f"the data directory of {other.name} belongs to cluster {other.cluster_id.hex()}, "
            f"{own.name} to {bootstrap.cluster_id.hex()}; check --data and --initial-cluster"
        )
    members = {member.identity: member.name for member in own.members or bootstrap.members}
    name = members.get(other.identity)
    if name is not None and name != other.name:
        raise HandshakeRejected(
            f"{other.name} uses the data directory of {name}: two nodes with one identity; "
            f"give {other.name} its own --data directory"
        )
    if name is None and other.fresh and other.name not in own.expected:
        _refuse_unexpected(own, other)
    if other.fresh and other.supported_level < own.level:
        raise HandshakeRejected(
            f"the cluster of {own.name} is at feature level {own.level}, {other.name} supports "
            f"{other.supported_level} only: upgrade kvorum-server on that node"
        )
    if name is not None and other.fresh and not other.joining:
        _check_text(own, bootstrap, other)
    if other.fresh and (option := _contradiction(own, other)):
        raise HandshakeRejected(
            f"{other.name} was started with {option} = {other.choices[option]}, but the cluster "
            f"of {own.name} has {own.choices[option]} for its life; leave the option out"
        )


def _contradiction(own: Self, other: PeerHello) -> str:
    """The first option on which two nodes were told different things; who was told nothing takes
    what the cluster has.
    """
    return next(
        (
            option
            for option, told in sorted(other.choices.items())
            if own.choices.get(option, told) != told
        ),
        "",
    )


def _refuse_removed(own: Self, other: PeerHello) -> None:
    if other.name in {member.name for member in own.members}:
        raise Removed(
            f"this data directory of {other.name} was removed from the cluster of {own.name}, "
            f"where another node is {other.name}: remove it"
        )
    raise Removed(
        f"{other.name} was removed from the cluster of {own.name}; to bring it back, give it "
        f"an empty --data directory and run `kvorum member add {other.name} {other.address}`"
    )


def _refuse_unexpected(own: Self, other: PeerHello) -> None:
    if other.joining:
        raise NotExpected(
            f"the cluster of {own.name} does not expect {other.name}; run "
            f"`kvorum member add {other.name} {other.address}`, or `kvorum member replace` if it "
            "takes the place of another node"
        )
    raise HandshakeRejected(
        f"the cluster of {own.name} runs already and does not know the data directory of "
        f"{other.name}: was it emptied or lost? Bring the node back with "
        f"`kvorum member replace {other.name}`"
    )


def _check_text(own: Self, bootstrap: Bootstrap, other: PeerHello) -> None:
    if other.initial_cluster_hash != bootstrap.initial_cluster_hash:
        raise HandshakeRejected(
            f"{other.name} was started with another --initial-cluster text than the one that the "
            f"cluster of {own.name} began with; give it the same text"
        )


def is_member(own: Self, identity: int, name: str = "") -> bool:
    """Whether this node knows another one, by identity, as a member of its cluster, and by name if
    one is given.
    """
    if own.bootstrap is None:
        return False
    return any(
        member.identity == identity and name in ("", member.name)
        for member in own.members or own.bootstrap.members
    )
