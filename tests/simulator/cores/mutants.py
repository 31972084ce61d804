"""Mutants (injected bugs) that the consensus-only simulator must detect.

That simulator (``run.py``) runs only the ``ConsensusCore`` of each replica. Some bugs need event
sequences that simulations of whole clusters rarely produce. The consensus-only simulator finds
them, because thousands of its runs cost as much as a few cluster runs.

``tests/simulator/mutants/mutants.py`` has the mutants for whole clusters.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tests.simulator.cores import options
from tests.simulator.cores.options import Profile, as_drawn
from tests.simulator.cores.run import Report, run_cores
from tests.simulator.mutants import consensus as core
from tests.simulator.mutants import follower_reads, membership, paxos
from tests.simulator.mutants.planted import HINTS, Planted, seeds_from

SEEDS_MAX = 1000
"""The number of seeds of its profile within which a mutant must be detected."""


@dataclass(frozen=True, slots=True)
class CoreMutant(Planted):
    """A mutant with the protocol and profile that expose it."""

    protocol: str = "raft"
    profile: Profile = as_drawn

    def seeds(self) -> Iterator[int]:
        """Return the seeds 1 to SEEDS_MAX. The seed that last detected this mutant comes first."""
        return seeds_from(HINTS["core"].get(self.name, 1), SEEDS_MAX)

    def run(self, seed: int, *, print_lines: bool = False) -> Report:
        """Run a seed with the mutant applied."""
        with pytest.MonkeyPatch.context() as patch:
            self.plant(patch)
            return run_cores(seed, self.protocol, self.profile, print_lines=print_lines)

    def search(self) -> int | None:
        """Return the first seed that detects the mutant, or None."""
        return next((seed for seed in self.seeds() if self.run(seed).failure), None)


MUTANTS = (
    CoreMutant(core.forget_the_vote, "PySyncObj#84"),
    CoreMutant(core.skip_vote_log_check, "Raft paper, 5.4.1"),
    CoreMutant(core.compare_logs_by_length, "openraft a48a3282", profile=options.short_terms),
    CoreMutant(
        core.commit_old_terms_by_counting, "canonical/raft#336", profile=options.short_terms
    ),
    CoreMutant(core.count_sent_as_acknowledged, "CCF#5325"),
    CoreMutant(core.read_before_an_own_commit, "etcd#7331"),
    CoreMutant(core.reject_candidates_without_state, "kvorum 0.1.0", profile=options.lost_states),
    CoreMutant(core.install_snapshot_as_leader, "kvorum 0.1.0", profile=options.late_flushes),
    CoreMutant(core.reject_entry_needed_for_commit, "kvorum 0.1.0", profile=options.long_logs),
    CoreMutant(core.skip_needed_full_follower, "kvorum 0.1.0", profile=options.full_disks),
    CoreMutant(follower_reads.share_earlier_read_index, "Raft thesis, 6.4", profile=options.reads),
    CoreMutant(follower_reads.reuse_read_index_ids, "etcd#20418", profile=options.late_responses),
    CoreMutant(
        follower_reads.send_read_index_before_own_commit, "etcd#7331", profile=options.reads
    ),
    CoreMutant(
        follower_reads.send_read_index_without_quorum,
        "Raft thesis, 6.4",
        profile=options.split_readers,
    ),
    CoreMutant(
        follower_reads.commit_to_unmatched_read_index, "Raft paper, 5.3", profile=options.reads
    ),
    CoreMutant(membership.skip_joint_consensus, "raft-dev 2015, NuRaft#67"),
    CoreMutant(membership.learners_count, "Raft thesis, 4.2.1"),
    CoreMutant(membership.reuse_replica_ids, "etcd#20995", profile=options.changing_members),
    CoreMutant(
        membership.wait_for_declined_replica, "kvorum 0.1.0", profile=options.changing_members
    ),
    CoreMutant(membership.obey_deposed_leader, "kvorum 0.7.0", profile=options.rival_changes),
    CoreMutant(membership.rely_on_rebuilding_voters, "kvorum 0.1.0"),
    CoreMutant(paxos.forget_the_promise, "Paxos Made Simple, 2.2", "paxos"),
    CoreMutant(paxos.ignore_accepted_entries, "Paxos Made Simple, P2c", "paxos"),
    CoreMutant(
        paxos.compare_accepted_logs_by_length,
        "Paxos Made Simple, P2c",
        "paxos",
        options.short_terms,
    ),
    CoreMutant(paxos.recover_only_first_batch, "OCons#21", "paxos"),
    CoreMutant(paxos.elect_by_majority, "Flexible Paxos, section 4", "paxos"),
    CoreMutant(paxos.count_late_votes, "kvorum 0.1.0", "paxos", options.growing_groups),
)
