"""A simulated operator that changes the cluster's membership while faults are injected.

The operator adds machines, promotes learners, removes members (often a leader) and, with several
partitions, drains members. It also replaces members under a new name, and replaces a machine that
lost its disk under the same name. In some profiles, it changes the number of replicas.

Each change is a *task*: a catalog command and a completion condition on the member list. Commands
are idempotent and responses may be lost, so the operator retries at the catalog leader until the
task is done. It eventually abandons tasks that the cluster keeps rejecting.

The operator pauses when fault injection stops, because a run may then test a minimal quorum on its
own. Once all machines and links are repaired, the operator finishes its tasks and replaces all lost
members.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from kvorum_proto.command_pb2 import (
    AddMember,
    CommandBatch,
    DrainMember,
    MemberInfo,
    PromoteMember,
    RemoveMember,
    ReplaceMember,
    SetReplicas,
    Submission,
)
from kvorum_server.events import Proposed
from kvorum_server.placement.roster import Roster
from kvorum_server.types import CATALOG_GROUP, NodeId
from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.world.client_links import USER
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import PORT, Node
from tests.simulator.world.scheduler import MILLISECOND

RETRY_INTERVAL = 150 * MILLISECOND
ATTEMPTS_MAX = 20
"""The number of attempts after which the operator abandons a membership change.

The replacement of a lost member is retried without limit.
"""

CONNECTION = 1 << 30
"""The operator's connection ID, which is higher than that of any client."""

VOTERS_MIN, VOTERS_MAX = 3, 6


@dataclass(slots=True)
class Task:
    """A command and its completion condition. A task with `is_required` set is never abandoned."""

    name: str
    submission: Submission
    is_done: Callable[[Roster], bool]
    is_required: bool = False
    attempts: int = 0


class Operator:
    """Changes the members of one cluster."""

    def __init__(self, cluster: Cluster, schedule: FaultSchedule) -> None:
        self._cluster = cluster
        self._schedule = schedule
        self._generator: random.Random = schedule.generator
        self._tasks: list[Task] = []
        self._machines = len(cluster.nodes)
        self._successors: list[tuple[NodeId, Node]] = []
        self._last_id = 0
        self._paused = False

    def start(self) -> None:
        """Schedule membership changes if the options enable them."""
        every = self._cluster.options.change_every
        if every:
            self._schedule.every(every, self._begin_task)
            self._cluster.scheduler.after(RETRY_INTERVAL, self._work)
        if every := self._cluster.options.resize_every:
            self._schedule.every(every, self._set_replicas)

    def pause(self) -> None:
        """Send no commands until ``finish`` is called."""
        self._paused = True

    def finish(self) -> None:
        """Undo ``pause``: continue the pending membership changes and replace lost members."""
        self._paused = False

    def missing(self) -> str:
        """Describe the unfinished work, or return an empty string if there is none."""
        if not self._cluster.options.change_every:
            return ""
        if self._tasks:
            return f"unfinished membership changes: {[task.name for task in self._tasks]}"
        roster = self._cluster.roster()
        if roster is None:
            return ""
        if lost := self._lost(roster):
            return f"lost members that were not replaced: {[info.name for info in lost]}"
        for node in self._cluster.members:
            if node.manager is not None and (removed := node.manager.peers & roster.removed.keys()):
                names = sorted(roster.removed[identity].name for identity in removed)
                return f"{node.name} is still connected to the removed nodes {names}"
        return ""

    # --- Roster queries ---

    def awaiting_replacement(self) -> set[NodeId]:
        """Return the members whose successors may still be admitted, even during a pause."""
        roster = self._cluster.roster()
        known = () if roster is None else (*roster.members, *roster.removed)
        return {old for old, new in self._successors if not new.lost and new.identity not in known}

    def _staying(self, roster: Roster) -> list[MemberInfo]:
        return [info for _, info in sorted(roster.members.items()) if not info.leaving_since]

    def _lost(self, roster: Roster) -> list[MemberInfo]:
        nodes = self._cluster.node_of
        return [info for info in self._staying(roster) if nodes(info.identity).lost]

    # --- Commands ---

    def _work(self) -> None:
        roster = self._cluster.roster()
        if roster is not None and not self._paused:
            self._replace_lost(roster)
            for task in list(self._tasks):
                if task.is_done(roster) or (task.attempts >= ATTEMPTS_MAX and not task.is_required):
                    self._tasks.remove(task)
                else:
                    task.attempts += 1
                    self.send(task.submission)
        self._cluster.scheduler.after(RETRY_INTERVAL, self._work)

    def send(self, submission: Submission, generator: random.Random | None = None) -> bool:
        """Send a command to the catalog leader, or to any running node if there is no leader."""
        running = [node for node in self._cluster.members if node.manager is not None]
        leading = [node for node in running if _leads_catalog(node)]
        if not running:
            return False
        self._last_id += 1
        commands = CommandBatch(submissions=[submission]).SerializeToString()
        node = (generator or self._generator).choice(leading or running)
        node.put(Proposed(CONNECTION, CATALOG_GROUP, (self._last_id,), commands, identity=USER))
        return bool(leading)

    def _add_task(self, task: Task) -> None:
        self._cluster.count(f"operator: {task.name.split()[0]}")
        self._cluster.trace.note("operator", task.name)
        self._tasks.append(task)

    def _replace_lost(self, roster: Roster) -> None:
        for info in self._lost(roster):
            if not any(
                task.is_required and task.name == f"replace {info.name}" for task in self._tasks
            ):
                self._replace(info, info.name, is_required=True)

    # --- Tasks ---

    def _begin_task(self) -> None:
        roster = self._cluster.roster()
        if roster is None or self._tasks or self._paused:
            return
        staying = self._staying(roster)
        voters = [info for info in staying if not info.learner and not info.draining]
        if self._schedule.chance(self._cluster.options.drains):
            draining = [info for info in staying if info.draining]
            if len(voters) > VOTERS_MIN and not (draining and self._schedule.chance(0.5)):
                self._drain(self._victim(voters))
            elif draining:
                self._drain(self._generator.choice(draining))
            return
        learners = [info for info in staying if info.learner]
        kinds = ["replace"]
        if len(staying) < VOTERS_MAX:
            kinds += ["add", "add"]
        if len(voters) > VOTERS_MIN:
            kinds += ["remove", "remove"]
        if learners and len(voters) < VOTERS_MAX:
            kinds += ["promote", "promote"]
        match self._generator.choice(kinds):
            case "add":
                self._add(learner=self._schedule.chance(0.3))
            case "remove":
                self._remove(self._victim(voters))
            case "promote":
                self._promote(self._generator.choice(learners))
            case _:
                self._replace(self._victim(staying), self._new_name())

    def _victim(self, members: list[MemberInfo]) -> MemberInfo:
        nodes = self._cluster.node_of
        leading = [
            one for one in members if (manager := nodes(one.identity).manager) and manager.leads
        ]
        return self._generator.choice(
            leading if leading and self._schedule.chance(0.5) else members
        )

    def _new_name(self) -> str:
        self._machines += 1
        return f"n{self._machines}"

    def _newcomer(self, name: str) -> Node:
        """Start a machine with an empty disk that is configured to join."""
        self._cluster.end_copies()  # A new node could not detect them.
        port = PORT + len(self._cluster.nodes) + 1  # other nodes with this name may still run
        node = self._cluster.add_node(name, self._cluster.new_identity(), port=port)
        node.is_joining = True
        node.start()
        self._cluster.links_changed()
        return node

    def _add(self, *, learner: bool) -> None:
        node = self._newcomer(self._new_name())
        if not learner:
            self._cluster.promoting.add(node.identity)
        command = AddMember(name=node.name, address=node.address, learner=learner)
        self._add_task(
            Task(
                f"add {node.name}",
                Submission(add_member=command),
                lambda roster: node.identity in roster.members or bool(node.lost),
            )
        )

    def _promote(self, info: MemberInfo) -> None:
        identity = info.identity
        if not self._cluster.may_vote(identity):
            return

        def is_done(roster: Roster) -> bool:
            member = roster.members.get(identity)
            return member is None or not member.learner or bool(member.leaving_since)

        command = PromoteMember(name=info.name)
        self._add_task(Task(f"promote {info.name}", Submission(promote_member=command), is_done))

    def _remove(self, info: MemberInfo) -> None:
        identity = info.identity
        if not self._cluster.may_leave(identity):
            return
        command = RemoveMember(name=info.name)
        self._add_task(
            Task(
                f"remove {info.name}",
                Submission(remove_member=command),
                lambda roster: identity not in roster.members,
            )
        )

    def _drain(self, info: MemberInfo) -> None:
        """Drain a member, or undo its drain."""
        identity, undo = info.identity, info.draining

        def is_done(roster: Roster) -> bool:
            member = roster.members.get(identity)
            return member is None or member.draining != undo

        command = DrainMember(name=info.name, undo=undo)
        action = "fill" if undo else "drain"
        self._add_task(Task(f"{action} {info.name}", Submission(drain_member=command), is_done))

    def _set_replicas(self) -> None:
        """Request a random number of replicas once, even while other changes are in progress."""
        replicas = self._generator.randint(self._cluster.options.replicas, VOTERS_MAX - 1)
        if self.send(Submission(set_replicas=SetReplicas(replicas=replicas))):
            self._cluster.count("operator: replicas")
            self._cluster.trace.note("operator", f"replicas {replicas}")

    def _replace(self, info: MemberInfo, new_name: str, *, is_required: bool = False) -> None:
        node = self._newcomer(new_name)
        identity = info.identity
        self._successors.append((identity, node))
        command = ReplaceMember(name=info.name, new_name=new_name, address=node.address)

        def is_done(roster: Roster) -> bool:
            if node.lost or node.identity in roster.removed:
                return True  # It failed; a new task replaces any member that is still lost.
            if identity in roster.members:
                return False
            # The new node is not expected if the old one left before it could be replaced.
            return node.identity in roster.members or new_name not in roster.expected

        name = f"replace {info.name}"
        self._add_task(Task(name, Submission(replace_member=command), is_done, is_required))


def _leads_catalog(node: Node) -> bool:
    replica = None if node.manager is None else node.manager.replicas.get(CATALOG_GROUP)
    return replica is not None and replica.is_leader
