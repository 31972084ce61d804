"""The list of mutants: bugs that real systems have shipped, each with a profile that exposes it.

A passing simulation is meaningful only if the simulator can detect bugs. A *mutant* is one bug that
is patched into the product for one run, and the simulator must detect it. Antithesis and etcd
validate their tests in a similar way, with old releases that have known bugs.

A *profile* adjusts the random options of a run. Each mutant's profile makes its bug likely, so that
at most :data:`SEEDS_MAX` seeds are needed (``test_mutants.py``). ``campaign.py`` also searches for
every mutant without that tuning, using many more seeds.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tests.simulator import profiles
from tests.simulator.mutants import (
    backend,
    backlog,
    cuts,
    fitness,
    follower_reads,
    leases,
    membership,
    paxos,
    queues,
    recipes,
    shell,
    space,
    starvation,
    state,
    transactions,
    waiters,
    watches,
)
from tests.simulator.mutants import consensus as agreement
from tests.simulator.mutants.planted import HINTS, Planted, seeds_from
from tests.simulator.profiles import Profile, together
from tests.simulator.scenarios.registry import run_scenario
from tests.simulator.simulation import Report, run_seed

SEEDS_MAX = 20
"""The number of seeds of its profile within which a mutant must be detected."""


@dataclass(frozen=True, slots=True)
class Mutant(Planted):
    """A mutant with the profile and scenario that expose it."""

    profile: Profile
    scenario: str = ""
    """The scenario that exposes a client library bug, or empty for the default workload."""

    @property
    def swarm(self) -> str:
        """The name of the general-purpose fault profile with which to search for this mutant.

        Unlike ``profile``, it is not tuned for this bug, so it may need many more seeds.
        """
        return "paxos" if "paxos" in self.profile.__name__.split("+") else "general_swarm"

    def seeds(self) -> Iterator[int]:
        """Return the seeds 1 to SEEDS_MAX. The seed that last detected this mutant comes first."""
        return seeds_from(HINTS["cluster"].get(self.name, 1), SEEDS_MAX)

    def run(
        self, seed: int, profile: Profile | None = None, *, print_lines: bool = False
    ) -> Report:
        """Run a seed with the mutant applied, by default with the mutant's own profile."""
        with pytest.MonkeyPatch.context() as patch:
            self.plant(patch)
            profile = profile or self.profile
            if self.scenario:
                return run_scenario(self.scenario, seed, profile=profile, print_lines=print_lines)
            return run_seed(seed, profile=profile, print_lines=print_lines)


MUTANTS = (
    # Votes
    Mutant(agreement.forget_the_vote, "PySyncObj#84", profiles.quick_restarts),
    Mutant(agreement.skip_vote_log_check, "Raft paper, 5.4.1", profiles.quick_successions),
    Mutant(agreement.compare_logs_by_length, "openraft a48a3282", profiles.half_replicated_entries),
    Mutant(agreement.reuse_old_votes, "Raft paper, 5.1", profiles.late_votes),
    Mutant(agreement.count_pre_votes_as_votes, "Raft thesis, 9.6", profiles.late_votes),
    Mutant(agreement.abandon_leadership_transfer, "kvorum 0.1.0", profiles.rolling_restarts),
    # Logs
    Mutant(agreement.skip_previous_term_check, "Raft paper, 5.3", profiles.quick_successions),
    Mutant(agreement.acknowledge_across_a_gap, "oxia#1239", profiles.late_messages),
    Mutant(agreement.truncate_without_conflict, "openraft 9540c904", profiles.late_messages),
    Mutant(agreement.truncate_below_commit, "openraft 9540c904", profiles.late_messages),
    Mutant(
        agreement.keep_a_conflicting_log_behind_a_snapshot,
        "openraft 674e78aa",
        together(profiles.frequent_snapshots, profiles.lingering_leaders),
    ),
    # Commit counting
    Mutant(agreement.leader_counts_itself_before_sync, "etcd#14370", profiles.power_losses),
    Mutant(
        agreement.commit_old_terms_by_counting,
        "canonical/raft#336",
        profiles.half_replicated_entries,
    ),
    Mutant(agreement.count_sent_as_acknowledged, "CCF#5325", profiles.late_messages),
    Mutant(agreement.commit_beyond_match_index, "ongardie/raft.tla#18", profiles.quick_successions),
    # Members
    Mutant(membership.skip_joint_consensus, "raft-dev 2015, NuRaft#67", profiles.changing_members),
    Mutant(membership.learners_count, "Raft thesis, 4.2.1", profiles.changing_members),
    Mutant(
        membership.remove_voter_too_early,
        "kvorum, before 0.1",
        profiles.moving_partitions,
        scenario="counting",
    ),
    # Half-broken machines
    Mutant(fitness.keep_leading_across_cut_link, "kvorum 0.4.0", profiles.no_faults, "cut link"),
    Mutant(fitness.keep_leading_with_slow_disk, "kvorum 0.4.0", profiles.no_faults, "slow disk"),
    Mutant(fitness.return_to_unfit_leader, "kvorum 0.4.0", profiles.no_faults, "slow disk"),
    Mutant(fitness.ignore_tick_length, "kvorum 0.4.0", profiles.no_faults, "cut link"),
    Mutant(fitness.judge_by_the_last_sync, "kvorum 0.5.0", profiles.no_faults, "stuttering disk"),
    # Reads
    Mutant(agreement.read_without_a_round, "etcd#741, Consul#54", profiles.lingering_leaders),
    Mutant(agreement.read_before_an_own_commit, "etcd#7331", profiles.slow_first_commits),
    Mutant(agreement.reuse_read_rounds, "etcd#20418, tsoracle#224", profiles.lingering_leaders),
    # Multi-Paxos
    Mutant(
        paxos.forget_the_promise,
        "Paxos Made Simple, 2.2",
        together(profiles.quick_restarts, profiles.paxos),
    ),
    Mutant(
        paxos.ignore_accepted_entries,
        "Paxos Made Simple, P2c",
        together(profiles.quick_successions, profiles.paxos),
    ),
    Mutant(
        paxos.compare_accepted_logs_by_length,
        "Paxos Made Simple, P2c",
        together(profiles.wide_elections, profiles.paxos),
    ),
    Mutant(
        paxos.recover_only_first_batch,
        "OCons#21",
        together(profiles.half_replicated_entries, profiles.paxos),
    ),
    Mutant(
        paxos.elect_by_majority,
        "Flexible Paxos, section 4",
        together(profiles.write_quorum_of_two, profiles.paxos),
    ),
    Mutant(
        paxos.reuse_barriers,
        "etcd#20418, tsoracle#224",
        together(profiles.lingering_leaders, profiles.paxos),
    ),
    # Durability
    Mutant(state.acknowledge_before_sync, "ZOOKEEPER-4646", profiles.power_losses),
    Mutant(state.sync_nothing, "PySyncObj#98", profiles.power_losses),
    Mutant(state.forget_the_term_with_its_segment, "PySyncObj#201", profiles.frequent_checkpoints),
    Mutant(
        state.give_up_the_last_state, "kvorum 0.5.0", profiles.no_faults, "all states unreadable"
    ),
    Mutant(state.keep_unreadable_sector, "kvorum 0.5.0", profiles.no_faults, "bad sectors"),
    Mutant(state.forget_history_size_at_restart, "design: undo", profiles.quick_restarts),
    Mutant(state.compact_before_flush, "Raft paper, section 7", profiles.frequent_checkpoints),
    Mutant(state.pin_old_segments, "kvorum 0.1.0", profiles.paxos, "stalled catalog"),
    Mutant(shell.confirm_unsynced_write, "etcd#14370", profiles.power_losses),
    # Streams
    Mutant(shell.forget_peer_hellos, "design: identities", profiles.old_disks),
    Mutant(shell.leak_request_quota, "design: shares", profiles.general_swarm),
    Mutant(shell.never_resume_slow_client, "design: backpressure", profiles.slow_watchers),
    # Limits
    Mutant(state.keep_conflicting_limits, "kvorum 0.1.0", profiles.long_absences),
    # Apply
    Mutant(state.write_applied_index_separately, "etcd#13766", profiles.quick_restarts),
    Mutant(state.apply_the_clock_of_the_node, "ZOOKEEPER-2832", profiles.general_swarm),
    # Sessions
    Mutant(state.retry_without_a_session, "jetcd 0.8.2, TiDB 2.1.7", profiles.lost_responses),
    Mutant(state.drop_the_sessions_at_restart, "ZOOKEEPER-1154", profiles.quick_restarts),
    Mutant(state.disown_sessions_when_auth_enabled, "kvorum", profiles.toggling_auth),
    Mutant(
        state.apply_late_duplicates,
        "FoundationDB: commit_unknown_result",
        profiles.repeated_requests,
    ),
    Mutant(
        state.ignore_request_ids,
        "design: exactly-once",
        profiles.lost_responses,
        scenario="repeated requests",
    ),
    # Leases
    Mutant(leases.resume_log_time_from_node_clock, "design: log time", profiles.many_leases),
    Mutant(leases.resume_log_time_from_any_leader, "design: log time", profiles.quiet_successions),
    Mutant(leases.resume_log_time_from_last_entry, "kvorum 0.1.0", profiles.short_elections),
    Mutant(leases.expire_renewed_lease, "etcd#15247", profiles.many_leases),
    Mutant(leases.switch_limits_with_the_catalog, "design: limits", profiles.growing_limits),
    Mutant(leases.propose_each_expiry_once, "design: log time", profiles.many_leases),
    # Snapshots
    Mutant(state.leave_sessions_out_of_snapshots, "etcd#14571", profiles.frequent_snapshots),
    # Watches
    Mutant(watches.skip_events_at_catch_up, "etcd#17529", profiles.many_watches),
    Mutant(watches.repeat_events_after_catch_up, "etcd#15274", profiles.many_watches),
    Mutant(watches.deliver_uncommitted_events, "Raft paper, 5.3", profiles.many_watches),
    Mutant(watches.buffer_events_without_watches, "kvorum 0.4.0", profiles.many_watches),
    # Recipes
    Mutant(
        recipes.release_reentrant_lock_early,
        "kazoo#291",
        profiles.working_cluster,
        scenario="lock",
    ),
    Mutant(
        recipes.acquire_with_expired_lease,
        "etcd#11456",
        profiles.working_cluster,
        scenario="lock",
    ),
    Mutant(recipes.hold_expired_lock, "etcd#10811", profiles.slow_commit_points, scenario="lock"),
    Mutant(
        recipes.ignore_suspended_time,
        "kvorum 0.1.0",
        profiles.working_cluster,
        scenario="lock",
    ),
    Mutant(
        recipes.omit_lock_loss_notification,
        "etcd#6127",
        profiles.working_cluster,
        scenario="lock",
    ),
    Mutant(
        recipes.stay_queued_after_timeout, "kazoo#732", profiles.working_cluster, scenario="lock"
    ),
    # Transactions
    Mutant(
        transactions.leave_scanned_ranges_unlocked,
        "Eswaran and others, 1976",
        profiles.slow_decisions,
        scenario="places",
    ),
    Mutant(
        transactions.read_ignoring_locks,
        "design: transactions",
        profiles.slow_decisions,
        scenario="news",
    ),
    Mutant(
        follower_reads.follower_read_ignoring_locks,
        "design: transactions",
        together(profiles.slow_decisions, profiles.follower_reads),
        scenario="news",
    ),
    Mutant(
        transactions.scan_ignoring_locks,
        "design: transactions",
        profiles.slow_decisions,
        scenario="lists",
    ),
    Mutant(
        transactions.retry_read_ignoring_old_locks,
        "design: transactions",
        profiles.slow_decisions,
        scenario="news",
    ),
    Mutant(
        transactions.start_watch_ignoring_locks,
        "kvorum 0.1.0",
        profiles.slow_decisions,
        scenario="news",
    ),
    Mutant(
        transactions.report_deleted_record_as_aborted,
        "kvorum 0.1.0",
        profiles.slow_commit_points,
        scenario="accounts",
    ),
    Mutant(
        transactions.write_over_locks,
        "design: transactions",
        profiles.slow_decisions,
        scenario="lists",
    ),
    Mutant(
        transactions.skip_fence_check,
        "design: fenced writes",
        profiles.working_cluster,
        scenario="fencing",
    ),
    Mutant(
        transactions.commit_without_fence_check,
        "design: fenced writes",
        profiles.remote_fences,
        scenario="fencing",
    ),
    Mutant(
        transactions.apply_after_fence_ended,
        "design: fenced writes",
        profiles.remote_fences,
        scenario="fencing",
    ),
    Mutant(
        transactions.skip_primary_validation,
        "design: transactions",
        profiles.slow_decisions,
        scenario="lists",
    ),
    Mutant(
        transactions.skip_read_only_validation,
        "design: transactions",
        profiles.slow_decisions,
        scenario="accounts",
    ),
    # The gRPC backend
    Mutant(
        backend.retry_grpc_write_without_session,
        "Raft thesis, 6.3",
        profiles.quick_successions,
        scenario="grpc",
    ),
    Mutant(
        backend.report_unknown_outcome_as_unavailable,
        "design: the gRPC server",
        profiles.slow_commit_points,
        scenario="grpc",
    ),
    Mutant(
        backend.serve_grpc_get_as_stale,
        "etcd#741",
        profiles.isolated_leaders,
        scenario="grpc",
    ),
    Mutant(
        backend.repeat_events_after_reattach,
        "design: the gRPC server",
        profiles.working_cluster,
        scenario="grpc",
    ),
    Mutant(
        backend.keep_share_of_failed_call,
        "design: the gRPC server",
        profiles.working_cluster,
        scenario="grpc",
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
        scenario="contention under load",
    ),
    Mutant(
        starvation.lock_for_a_fixed_time,
        "kvorum 0.2.0",
        profiles.continental_network,
        scenario="readers under load",
    ),
    # Backlogs
    Mutant(backlog.lead_before_applying, "kvorum 0.6.0", profiles.no_faults, "locks under load"),
    Mutant(backlog.admit_by_command_count, "kvorum 0.6.0", profiles.no_faults, "locks under load"),
    Mutant(backlog.ignore_withdrawals, "kvorum 0.7.0", profiles.no_faults, "timeouts under load"),
    Mutant(backlog.ignore_deadlines, "kvorum 0.8.0", profiles.no_faults, "timeouts under load"),
    Mutant(
        backlog.keep_cancelled_grpc_writes,
        "kvorum 0.7.0",
        profiles.no_faults,
        "timeouts under load",
    ),
    # Disk space
    Mutant(space.discard_needed_replica, "docs/operate/sizing.md", profiles.scarce_space),
    Mutant(space.keep_stranded_replica, "docs/operate/sizing.md", profiles.scarce_space),
    # Reads across partitions
    Mutant(cuts.read_floor_with_pages, "design: reads", profiles.remote_fences, "reads"),
    Mutant(cuts.scan_past_locks, "design: reads", profiles.remote_fences, "reads"),
    Mutant(cuts.skip_history_check, "kvorum 0.8.0", profiles.remote_fences, "reads"),
    Mutant(
        cuts.scan_without_reservation,
        "design: reads",
        profiles.regional_network,
        "readers under load",
    ),
    Mutant(cuts.read_past_shared_increment, "design: reads", profiles.slow_decisions, "accounts"),
    # Waiting for a lock
    Mutant(
        waiters.skip_check_on_arrival,
        "design: waiting for a lock",
        profiles.working_cluster,
        "turns",
    ),
    Mutant(
        waiters.wake_only_first_waiter,
        "design: waiting for a lock",
        profiles.working_cluster,
        "turns",
    ),
    Mutant(
        waiters.grant_turn_without_key,
        "design: waiting for a lock",
        profiles.working_cluster,
        "turns",
    ),
    Mutant(
        waiters.ignore_second_prefix,
        "design: waiting for a lock",
        profiles.working_cluster,
        "turns",
    ),
    Mutant(
        waiters.skip_holders_in_next_scan,
        "design: waiting for a lock",
        profiles.working_cluster,
        "turns",
    ),
    Mutant(
        waiters.ignore_deletion_without_request,
        "design: waiting for a lock",
        profiles.working_cluster,
        "turns",
    ),
    # Queues
    Mutant(queues.claim_while_paused, "design: queues", profiles.working_cluster, "groups"),
    Mutant(queues.unblock_failed_job, "design: queues", profiles.working_cluster, "groups"),
    Mutant(queues.leave_grouped_job_unfenced, "design: queues", profiles.working_cluster, "groups"),
    Mutant(
        queues.merge_put_into_running_job, "design: queues", profiles.working_cluster, "job keys"
    ),
    Mutant(queues.drop_value_of_later_put, "design: queues", profiles.working_cluster, "job keys"),
    Mutant(
        queues.keep_follower_of_returned_job, "design: queues", profiles.working_cluster, "job keys"
    ),
    Mutant(
        queues.forget_key_of_finished_job, "design: queues", profiles.working_cluster, "job keys"
    ),
    Mutant(
        queues.end_batch_before_delayed_jobs, "design: queues", profiles.working_cluster, "batches"
    ),
    Mutant(
        queues.run_crashing_job_beside_others, "design: queues", profiles.working_cluster, "batches"
    ),
    Mutant(
        queues.leave_limited_job_unfenced, "design: queues", profiles.working_cluster, "batches"
    ),
)
"""All cluster mutants. References such as ``etcd#741`` are issues of other systems."""


def mutant(name: str) -> Mutant:
    """Return the mutant called `name`, or raise KeyError."""
    return {each.name: each for each in MUTANTS}[name]
