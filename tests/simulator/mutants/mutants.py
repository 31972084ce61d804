"""The list of mutants: bugs that real systems have shipped, each with a profile that exposes it.

A passing simulation is meaningful only if the simulator can detect bugs. A *mutant* is one bug that
is patched into the product for one run, and the simulator must detect it. Antithesis and etcd do
the same with old releases that have known bugs ("brown M&M").

Each mutant's profile makes the bug likely, so that at most :data:`SEEDS_MAX` seeds are needed
(``test_mutants.py``). The campaign also searches for every mutant with the untuned general swarm.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tests.simulator import profiles
from tests.simulator.mutants import consensus as agreement
from tests.simulator.mutants import (
    leases,
    membership,
    paxos,
    recipes,
    shell,
    starvation,
    state,
    transactions,
    watches,
)
from tests.simulator.mutants.planted import Planted, seeds_from
from tests.simulator.profiles import Profile, together
from tests.simulator.scenarios.registry import run_scenario
from tests.simulator.simulation import Report, run_seed

SEEDS_MAX = 20
"""The number of seeds of its profile within which a mutant must be detected."""


@dataclass(frozen=True, slots=True)
class Mutant(Planted):
    """A mutant with the profile and scenario that expose it."""

    profile: Profile
    hint: int = 1
    """The seed that last detected the mutant, which is tried first."""
    scenario: str = ""
    """The scenario that exposes a client library bug, or empty for the default workload."""

    @property
    def swarm(self) -> str:
        """The name of the untuned profile that can detect the mutant, given enough seeds."""
        return "paxos" if "paxos" in self.profile.__name__.split("+") else "general_swarm"

    def seeds(self) -> Iterator[int]:
        """Return the seeds 1 to SEEDS_MAX, starting with the hint."""
        return seeds_from(self.hint, SEEDS_MAX)

    def run(
        self, seed: int, profile: Profile | None = None, *, print_lines: bool = False
    ) -> Report:
        """Run a seed with the mutant applied, by default with the mutant's own profile."""
        with pytest.MonkeyPatch.context() as patch:
            self.plant(patch)
            weather = profile or self.profile
            if self.scenario:
                return run_scenario(self.scenario, seed, profile=weather, print_lines=print_lines)
            return run_seed(seed, profile=weather, print_lines=print_lines)


MUTANTS = (
    # Votes
    Mutant(agreement.forget_the_vote, "PySyncObj#84", profiles.quick_restarts),
    Mutant(agreement.grant_votes_to_anybody, "Raft paper, 5.4.1", profiles.quick_successions),
    Mutant(
        agreement.compare_logs_by_length,
        "openraft a48a3282",
        together(profiles.half_replicated_entries, profiles.first_feature_level),
        hint=5,
    ),
    Mutant(
        agreement.keep_the_votes_of_the_last_candidacy,
        "Raft paper, 5.1",
        profiles.late_votes,
        hint=7,
    ),
    Mutant(agreement.count_pre_votes_as_votes, "Raft thesis, 9.6", profiles.late_votes, hint=5),
    Mutant(agreement.break_off_the_handover, "kvorum 0.1.0", profiles.rolling_restarts),
    # Logs
    Mutant(
        agreement.accept_after_another_term, "Raft paper, 5.3", profiles.quick_successions, hint=2
    ),
    Mutant(agreement.acknowledge_across_a_gap, "oxia#1239", profiles.late_messages),
    Mutant(
        agreement.truncate_without_conflict, "openraft 9540c904", profiles.late_messages, hint=4
    ),
    Mutant(agreement.truncate_below_commit, "openraft 9540c904", profiles.late_messages),
    Mutant(
        agreement.keep_a_conflicting_log_behind_a_snapshot,
        "openraft 674e78aa",
        profiles.frequent_snapshots,
        hint=4,
    ),
    # Commit counting
    Mutant(agreement.leader_counts_itself_before_sync, "etcd#14370", profiles.power_losses),
    Mutant(
        agreement.commit_old_terms_by_counting,
        "canonical/raft#336",
        profiles.half_replicated_entries,
        hint=4,
    ),
    Mutant(agreement.count_what_was_sent, "CCF#5325", profiles.late_messages),
    Mutant(
        agreement.commit_beyond_what_matches,
        "ongardie/raft.tla#18",
        profiles.quick_successions,
        hint=2,
    ),
    # Members
    Mutant(
        membership.skip_joint_consensus,
        "raft-dev 2015, NuRaft#67",
        profiles.changing_members,
        hint=7,
    ),
    Mutant(membership.learners_count, "Raft thesis, 4.2.1", profiles.changing_members, hint=1),
    Mutant(
        membership.let_go_too_early,
        "kvorum, before 0.1",
        profiles.moving_partitions,
        scenario="counting",
    ),
    # Reads
    Mutant(
        agreement.read_without_a_round,
        "etcd#741, Consul#54",
        profiles.lingering_leaders,
        hint=3,
    ),
    Mutant(agreement.read_before_an_own_commit, "etcd#7331", profiles.slow_beginnings),
    Mutant(
        agreement.reuse_read_rounds,
        "etcd#20418, tsoracle#224",
        profiles.lingering_leaders,
        hint=3,
    ),
    # Multi-Paxos
    Mutant(
        paxos.forget_the_promise,
        "Paxos Made Simple, 2.2",
        together(profiles.quick_restarts, profiles.paxos),
    ),
    Mutant(
        paxos.ignore_what_was_accepted,
        "Paxos Made Simple, P2c",
        together(profiles.quick_successions, profiles.paxos),
    ),
    Mutant(
        paxos.compare_accepted_logs_by_length,
        "Paxos Made Simple, P2c",
        together(profiles.half_replicated_entries, profiles.paxos),
        hint=5,
    ),
    Mutant(
        paxos.leave_places_open,
        "OCons#21",
        together(profiles.half_replicated_entries, profiles.paxos),
        hint=5,
    ),
    Mutant(
        paxos.elect_by_majority,
        "Flexible Paxos, section 4",
        together(profiles.two_keep_a_write, profiles.paxos),
        hint=2,
    ),
    Mutant(
        paxos.reuse_barriers,
        "etcd#20418, tsoracle#224",
        together(profiles.lingering_leaders, profiles.paxos),
        hint=3,
    ),
    # Durability
    Mutant(state.acknowledge_before_sync, "ZOOKEEPER-4646", profiles.power_losses),
    Mutant(state.sync_nothing, "PySyncObj#98", profiles.power_losses),
    Mutant(state.forget_the_term_with_its_segment, "PySyncObj#201", profiles.frequent_checkpoints),
    Mutant(state.cut_before_the_flush, "Raft paper, section 7", profiles.frequent_checkpoints),
    Mutant(
        state.keep_whatever_a_few_entries_need,
        "kvorum 0.1.0",
        together(profiles.lonely_catalogs, profiles.paxos),
    ),
    Mutant(shell.confirm_what_is_only_appended, "etcd#14370", profiles.power_losses),
    # Streams
    Mutant(shell.forget_whom_one_has_met, "design: identities", profiles.old_disks),
    Mutant(shell.keep_the_shares_of_the_answered, "design: shares", profiles.general_swarm),
    Mutant(shell.never_relieve_a_slow_client, "design: backpressure", profiles.slow_watchers),
    # Limits
    Mutant(state.take_limits_as_told, "kvorum 0.1.0", profiles.long_absences),
    # Apply
    Mutant(state.write_the_applied_index_apart, "etcd#13766", profiles.quick_restarts, hint=2),
    Mutant(state.apply_the_clock_of_the_node, "ZOOKEEPER-2832", profiles.general_swarm),
    # Sessions
    Mutant(state.retry_without_a_session, "jetcd 0.8.2, TiDB 2.1.7", profiles.lost_answers),
    Mutant(state.drop_the_sessions_at_restart, "ZOOKEEPER-1154", profiles.quick_restarts),
    Mutant(state.begin_sessions_anew_with_rights, "kvorum", profiles.changing_rights),
    Mutant(
        state.apply_late_copies,
        "FoundationDB: commit_unknown_result",
        profiles.repeated_requests,
        hint=4,
    ),
    Mutant(
        state.take_what_comes_again_for_new,
        "design: exactly-once",
        profiles.lost_answers,
        scenario="repeated requests",
    ),
    # Leases
    Mutant(leases.begin_with_the_clock_of_the_node, "design: log time", profiles.many_leases),
    Mutant(
        leases.go_on_from_whatever_was_heard, "design: log time", profiles.quiet_successions, hint=4
    ),
    Mutant(leases.go_back_to_the_last_entry, "kvorum 0.1.0", profiles.short_elections),
    Mutant(leases.end_what_was_renewed, "etcd#15247", profiles.many_leases, hint=7),
    Mutant(leases.propose_each_end_once, "design: log time", profiles.many_leases, hint=7),
    # Snapshots
    Mutant(state.leave_sessions_out_of_snapshots, "etcd#14571", profiles.frequent_snapshots),
    # Watches
    Mutant(watches.join_without_the_last_events, "etcd#17529", profiles.many_watches),
    Mutant(watches.tell_the_turn_of_joining_again, "etcd#15274", profiles.many_watches),
    Mutant(watches.tell_what_is_only_in_the_log, "Raft paper, 5.3", profiles.many_watches, hint=3),
    # Recipes
    Mutant(
        recipes.release_before_the_work_is_done,
        "kazoo#291",
        profiles.working_cluster,
        scenario="lock",
    ),
    Mutant(
        recipes.wake_without_looking_again,
        "ZooKeeper's recipe of a lock, step 5",
        profiles.working_cluster,
        hint=2,
        scenario="lock",
    ),
    Mutant(
        recipes.enter_when_the_time_is_over,
        "etcd#11456",
        profiles.working_cluster,
        hint=2,
        scenario="lock",
    ),
    Mutant(recipes.hold_what_has_expired, "etcd#10811", profiles.working_cluster, scenario="lock"),
    Mutant(
        recipes.sleep_with_the_machine,
        "kvorum 0.1.0",
        profiles.working_cluster,
        hint=2,
        scenario="lock",
    ),
    Mutant(recipes.lose_in_silence, "etcd#6127", profiles.working_cluster, hint=2, scenario="lock"),
    Mutant(
        recipes.stay_in_line_after_giving_up,
        "kazoo#732",
        profiles.working_cluster,
        scenario="lock",
        hint=5,
    ),
    # Transactions
    Mutant(
        transactions.leave_scanned_ranges_unlocked,
        "Eswaran and others, 1976",
        profiles.slow_answers,
        scenario="places",
        hint=2,
    ),
    Mutant(
        transactions.read_what_is_about_to_change,
        "design: transactions",
        profiles.slow_decisions,
        scenario="news",
    ),
    Mutant(
        transactions.scan_what_is_about_to_change,
        "design: transactions",
        profiles.slow_decisions,
        hint=2,
        scenario="lists",
    ),
    Mutant(
        transactions.let_questions_pass_older_locks,
        "design: transactions",
        profiles.slow_decisions,
        scenario="news",
    ),
    Mutant(
        transactions.begin_to_watch_beside_the_locks,
        "kvorum 0.1.0",
        profiles.slow_decisions,
        scenario="news",
    ),
    Mutant(
        transactions.take_what_is_forgotten_for_aborted,
        "kvorum 0.1.0",
        profiles.slow_commit_points,
        hint=3,
        scenario="accounts",
    ),
    Mutant(
        transactions.write_over_locks,
        "design: transactions",
        profiles.slow_decisions,
        hint=6,
        scenario="lists",
    ),
    Mutant(
        transactions.judge_only_the_participants,
        "design: transactions",
        profiles.slow_decisions,
        hint=2,
        scenario="lists",
    ),
    Mutant(
        transactions.trust_what_was_read_one_by_one,
        "design: transactions",
        profiles.slow_decisions,
        hint=2,
        scenario="accounts",
    ),
    # Starvation
    Mutant(
        starvation.share_one_upkeep_slot,
        "kvorum 0.2.0",
        profiles.regional_network,
        scenario="upkeep under load",
    ),
    Mutant(
        starvation.propose_only_the_first_upkeep,
        "kvorum 0.2.0",
        profiles.regional_network,
        scenario="upkeep under load",
    ),
    Mutant(
        starvation.discard_slow_responses,
        "kvorum 0.2.0",
        profiles.global_network,
        hint=2,
        scenario="upkeep under load",
    ),
    Mutant(
        starvation.lock_expired_keys,
        "kvorum 0.2.0",
        profiles.regional_network,
        scenario="writers under load",
    ),
    Mutant(
        starvation.overtake_waiting_requests,
        "kvorum 0.2.0",
        profiles.regional_network,
        scenario="writers under load",
    ),
    Mutant(
        starvation.retry_without_priority,
        "kvorum 0.2.0",
        profiles.regional_network,
        hint=2,
        scenario="contention under load",
    ),
    Mutant(
        starvation.lock_for_a_fixed_time,
        "kvorum 0.2.0",
        profiles.continental_network,
        scenario="readers under load",
    ),
)
"""All cluster mutants. References such as ``etcd#741`` are issues of other systems."""


def mutant(name: str) -> Mutant:
    """Return the mutant called `name`, or raise KeyError."""
    return {each.name: each for each in MUTANTS}[name]
