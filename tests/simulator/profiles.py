"""Fault profiles, which tune a run to expose a particular kind of bug.

The general swarm gives every fault a chance. A *profile* overrides some of a seed's options: it
enables specific faults, sets their rates and tightens limits so that rare paths become common. All
other options keep their random values.

Profiles are functions and can be composed. A composed profile's name joins the names with a plus
sign (``late_messages+paxos``). No profile may make a correct cluster fail; ``test_mutants.py`` runs
each one without a mutant.
"""

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_server.config.options import KIB, MIB, Config
from kvorum_server.node.limits import LargestMessages
from tests.simulator.options import SMALL_MESSAGES, Options, toggle_auth, with_large_values
from tests.simulator.world.scheduler import MILLISECOND, SECOND

Profile = Callable[[Options], Options]


def general_swarm(options: Options) -> Options:
    """Use the default profile, which keeps all of the seed's random options."""
    return options


def no_faults(options: Options) -> Options:
    """Disable scheduled faults, watches and leases.

    Packet loss and network delays are unchanged. So are the options that select the kind of a
    crash, which apply if another profile enables crashes again.
    """
    faults = {option.name: 0 for option in fields(options) if option.name.endswith("_every")}
    changes: dict[str, Any] = {**faults, "corruption": 0.0, "overthrow": 0.0, "clock_drift": 0.0}
    usual: dict[str, Any] = {
        "outbox_frames_max": 1000,
        "largest_messages": LargestMessages(),
        "value_bytes": 0,
    }
    return replace(options, leases=0.0, watchers=0, **usual, **changes)


def short_elections(options: Options) -> Options:
    """Use three nodes with short election timeouts."""
    config = replace(
        options.config,
        tick_ms=10,
        heartbeat_ticks=2,
        election_ticks_min=6,
        election_ticks_max=12,
        pending_commands_max=64,
    )
    return replace(no_faults(options), nodes=3, config=config, turn_mean=50)


def working_cluster(options: Options) -> Options:
    """Use a fault-free cluster with a short liveness bound, for scenarios with client faults."""
    return replace(
        short_elections(options), loss=0.0, delay_mean=500, sync_mean=500, liveness=10 * SECOND
    )


def slow_responses(options: Options) -> Options:
    """Like ``working_cluster``, with a slow network so that client faults hit during commits."""
    return replace(working_cluster(options), delay_mean=10 * MILLISECOND)


def slow_commit_points(options: Options) -> Options:
    """Like ``working_cluster``, with one partition and slow disks.

    Client faults then mostly occur while a transaction commits.
    """
    return replace(
        working_cluster(options),
        partitions=1,
        sync_mean=20 * MILLISECOND,
        delay_mean=2 * MILLISECOND,
    )


def slow_decisions(options: Options) -> Options:
    """Like ``working_cluster``, with slow disks and four partitions.

    A commit then takes long to reach all partitions, so reads of its keys must retry.
    """
    return replace(
        working_cluster(options), partitions=4, sync_mean=30 * MILLISECOND, liveness=60 * SECOND
    )


def remote_fences(options: Options) -> Options:
    """Like ``working_cluster``, with four partitions."""
    return replace(working_cluster(options), partitions=4)


def follower_reads(options: Options) -> Options:
    """Send linearizable reads to any replica."""
    return replace(options, follower_reads=True)


def isolated_leaders(options: Options) -> Options:
    """Repeatedly isolate the leader so that only readers can reach it."""
    return replace(
        short_elections(options),
        isolate_every=200 * MILLISECOND,
        delay_mean=500,
        loss=0.0,
        sync_mean=500,
        silence=0.2,
        clients=6,
        keys=2,
        reads=0.3,
        stale=0.0,
        operations_max=900,
    )


def lingering_leaders(options: Options) -> Options:
    """Let an isolated leader step down late, so that two nodes consider themselves leader.

    Followers detect the partition immediately, and writers soon abandon requests to the old leader.
    """
    isolated = isolated_leaders(options)
    return replace(
        isolated,
        config=replace(isolated.config, election_ticks_min=20, election_ticks_max=22),
        silence=0.0,
        isolate_every=300 * MILLISECOND,
        transfer_every=300 * MILLISECOND,
        follower_reads=False,  # Readers must stay with the old leader.
        auth_toggle_every=0,
        safety=5 * SECOND,
        timeout=30 * MILLISECOND,
        give_up=0.0,
        in_flight=4,
        operations_max=3000,
        keys=1,
        ranges=False,
        request_ids=0.0,
        leases=0.0,
        watchers=0,
    )


def quick_successions(options: Options) -> Options:
    """Crash leaders soon after their election, before they catch up with their predecessor."""
    return replace(
        isolated_leaders(options),
        crash_every=250 * MILLISECOND,
        crash_all=0.0,
        restart_mean=60 * MILLISECOND,
        transfer_every=200 * MILLISECOND,
    )


def half_replicated_entries(options: Options) -> Options:
    """Make figure 8 of the Raft paper common.

    Five nodes replicate one entry at a time over a slow network, and few leaders commit an entry.
    """
    brief = short_elections(options)
    config = replace(
        brief.config,
        entry_commands_max=1,
        append_bytes_max=1,
        append_inflight_max=1,
        log_inflight_bytes_max=MIB,
        checkpoint_entries=1000,
        checkpoint_bytes=MIB,
        checkpoint_age_ms=100_000,
        log_bytes_max=16 * MIB,
    )
    return replace(
        brief,
        nodes=5,
        config=config,
        overthrow=0.9,
        overthrow_mean=20 * MILLISECOND,
        loss=0.0,
        delay_mean=8 * MILLISECOND,
        sync_mean=MILLISECOND,
        silence=1.0,
        clients=3,
        in_flight=2,
        operations_max=200,
        reads=0.0,
        timeout=300 * MILLISECOND,
        safety=5 * SECOND,
    )


def long_uncommitted_logs(options: Options) -> Options:
    """Leave a deposed leader with a longer log than its successors have."""
    return replace(half_replicated_entries(options), clients=4, in_flight=8)


def power_losses(options: Options) -> Options:
    """Make every crash lose unsynced data, and make syncs slow."""
    return replace(
        short_elections(options),
        crash_every=200 * MILLISECOND,
        crash_all=0.3,
        power_loss=1.0,
        restart_mean=40 * MILLISECOND,
        sync_mean=4 * MILLISECOND,
        delay_mean=500,
        without_session=0.0,
        operations_max=900,
    )


def quick_restarts(options: Options) -> Options:
    """Restart crashed processes before their peers notice."""
    return replace(
        power_losses(options), power_loss=0.3, restart_mean=5 * MILLISECOND, sync_mean=500
    )


def rolling_restarts(options: Options) -> Options:
    """Restart the machines one at a time under load."""
    return replace(
        short_elections(options),
        nodes=options.nodes if options.nodes > 1 else 3,
        crash_every=100 * MILLISECOND,
        crash_all=0.0,
        graceful=1.0,
        restart_mean=20 * MILLISECOND,
        loss=0.0,
        corruption=0.0,
        delay_mean=2 * MILLISECOND,
        sync_mean=2 * MILLISECOND,
        silence=0.0,
        clients=6,
        in_flight=4,
        reads=0.1,
        operations_max=900,
    )


def frequent_checkpoints(options: Options) -> Options:
    """Flush the state and compact the log every few entries, with frequent restarts."""
    restarts = quick_restarts(options)
    config = replace(restarts.config, checkpoint_entries=5, log_tail_entries=0, segment_bytes=4096)
    return replace(restarts, config=config, flush_mean=20 * MILLISECOND)


def frequent_snapshots(options: Options) -> Options:
    """Make a briefly absent node need a snapshot of many small chunks."""
    base = quick_successions(options)
    config = replace(
        base.config,
        checkpoint_entries=3,
        log_tail_entries=0,
        log_retention_bytes=0,
        snapshot_chunk_bytes=200,
        snapshot_window=2,
    )
    return replace(base, config=config, flush_mean=5 * MILLISECOND, reads=0.1)


def retained_log(options: Options) -> Options:
    """Make a briefly absent node catch up from the leader's compacted log segments."""
    base = frequent_snapshots(options)
    return replace(base, config=replace(base.config, log_retention_bytes=MIB, segment_bytes=4096))


def long_absences(options: Options) -> Options:
    """Make a crashed node miss more log entries than fit in one network frame.

    The other nodes keep those entries in their logs, so the node catches up without a snapshot.
    """
    base = short_elections(options)
    config = replace(
        base.config,
        append_bytes_max=MIB,
        checkpoint_bytes=MIB,
        checkpoint_entries=10_000,
        checkpoint_age_ms=100_000,
        log_bytes_max=MIB,
    )
    return replace(
        base,
        config=config,
        largest_messages=SMALL_MESSAGES,
        crash_every=900 * MILLISECOND,
        crash_all=0.0,
        restart_mean=900 * MILLISECOND,
        delay_mean=500,
        loss=0.0,
        sync_mean=500,
        clients=8,
        in_flight=4,
        reads=0.0,
        operations_max=1500,
        safety=3 * SECOND,
        liveness=10 * SECOND,
    )


def slow_first_commits(options: Options) -> Options:
    """Replace leaders often, and make an entry take much longer than a heartbeat."""
    return replace(isolated_leaders(options), sync_mean=15 * MILLISECOND, timeout=200 * MILLISECOND)


def late_messages(options: Options) -> Options:
    """Delay, duplicate and reorder messages while leaders change."""
    return replace(
        quick_successions(options),
        delay_mean=10 * MILLISECOND,
        duplication=0.3,
        reordering=0.4,
        timeout=200 * MILLISECOND,
    )


def late_votes(options: Options) -> Options:
    """Let five nodes campaign almost simultaneously, with delays near the election timeout."""
    late = late_messages(options)
    config = replace(late.config, election_ticks_max=8)
    return replace(late, nodes=5, config=config, delay_mean=20 * MILLISECOND)


def toggling_auth(options: Options) -> Options:
    """Repeatedly enable and disable auth under load."""
    work = repeated_requests(options)
    return replace(toggle_auth(work, every=100 * MILLISECOND), request_ids=0.3)


def repeated_requests(options: Options) -> Options:
    """Duplicate half of the client requests, with the duplicate arriving after the response."""
    return replace(
        lost_responses(options),
        loss=0.0,
        duplication=0.5,
        reordering=1.0,
        delay_mean=10 * MILLISECOND,
        sync_mean=500,
        timeout=400 * MILLISECOND,
        without_session=0.0,
        clients=8,
        in_flight=1,
        reads=0.2,
    )


def many_leases(options: Options) -> Options:
    """Constantly grant, renew and expire leases while leaders change."""
    return replace(
        quick_successions(options),
        leases=1.0,
        sync_mean=10 * MILLISECOND,
        crash_every=600 * MILLISECOND,
        reads=0.1,
        clients=6,
    )


def growing_limits(options: Options) -> Options:
    """Raise limits often while clients keep reaching the limits on leases."""
    options = many_leases(options)
    config = replace(options.config, leases_max=1, lease_keys_max=1)
    return replace(options, config=config, limits_every=200 * MILLISECOND)


def quiet_successions(options: Options) -> Options:
    """Write rarely, and change leaders and restart nodes often.

    This tests *log time*, the replicated clock by which leases expire. Between writes, followers
    learn it only from heartbeats and forget it when they restart. With this profile, a new leader
    has often just restarted.
    """
    return replace(
        working_cluster(options),
        operations_max=20,
        clients=1,
        reads=0.0,
        transfer_every=80 * MILLISECOND,
        crash_every=150 * MILLISECOND,
        restart_mean=5 * MILLISECOND,
        crash_all=0.0,
        safety=5 * SECOND,
    )


def changing_members(options: Options) -> Options:
    """Constantly add and remove members, including leaders."""
    return replace(
        quick_successions(options),
        change_every=150 * MILLISECOND,
        crash_every=600 * MILLISECOND,
        partition_every=300 * MILLISECOND,
        partition_mean=200 * MILLISECOND,
        one_way=0.0,
        reads=0.2,
        safety=5 * SECOND,
    )


def busy_changes(options: Options) -> Options:
    """Change members while many small entries are in flight and a follower lags.

    Old and new members then hold different parts of the log.
    """
    quiet = working_cluster(options)
    return replace(
        quiet,
        nodes=4,
        partitions=1,
        config=replace(quiet.config, entry_commands_max=1, append_inflight_max=64),
        change_every=60 * MILLISECOND,
        slow_every=50 * MILLISECOND,
        slow_mean=100 * MILLISECOND,
        slowness_max=5.0,
        sync_mean=2 * MILLISECOND,
        clients=6,
        in_flight=2,
        keys=8,
        reads=0.0,
        operations_max=3000,
        safety=2 * SECOND,
    )


def moving_partitions(options: Options) -> Options:
    """Move partitions as members join, leave, drain and fail. For scenarios only."""
    config = replace(
        options.config,
        preferred_leader_wait_ms=100,
        node_absence_ms_max=700,
        moving_groups_max=options.in_flight,
        snapshot_bytes_per_second=20 * KIB,
    )
    return replace(
        options,
        nodes=5,
        partitions=5,
        replicas=3,
        config=config,
        change_every=100 * MILLISECOND,
        drains=0.4,
        crash_every=900 * MILLISECOND,
        restart_mean=400 * MILLISECOND,
        safety=5 * SECOND,
    )


def many_watches(options: Options) -> Options:
    """Run many watchers and few reads while nodes crash and restart."""
    return replace(quick_successions(options), watchers=5, reads=0.1, clients=5)


def slow_watchers(options: Options) -> Options:
    """Like ``many_watches``, with a slow network so that events often queue up."""
    many = many_watches(options)
    config = replace(many.config, replies_bytes_max=500)
    return replace(
        many, config=config, delay_mean=10 * MILLISECOND, clients=6, liveness=10 * SECOND
    )


def large_deletes(options: Options) -> Options:
    """Delete ranges and leases in many steps, one per turn, while nodes crash and restart."""
    many = many_watches(options)
    config = replace(many.config, range_keys_max=1, apply_commands_max=1)
    return replace(many, config=config, ranges=True, keys=12, leases=0.3, reads=0.4, watchers=2)


def old_disks(options: Options) -> Options:
    """Restore old disk copies, in place of the current disks or on additional machines."""
    return replace(
        short_elections(options),
        restore_every=100 * MILLISECOND,
        crash_every=600 * MILLISECOND,
        restart_mean=50 * MILLISECOND,
    )


def lost_responses(options: Options) -> Options:
    """Lose many responses, so that clients retry, and duplicate some requests."""
    return replace(
        short_elections(options),
        loss=0.15,
        duplication=0.2,
        reordering=0.3,
        delay_mean=3 * MILLISECOND,
        timeout=50 * MILLISECOND,
        without_session=0.3,
        keys=2,
        reads=0.3,
        operations_max=900,
    )


def write_quorum_of_two(options: Options) -> Options:
    """Use a write quorum of two of five nodes, with frequent partitions. For Multi-Paxos."""
    return replace(
        quick_successions(options),
        nodes=5,
        write_quorum=2,
        partition_every=150 * MILLISECOND,
        partition_mean=150 * MILLISECOND,
        one_way=0.0,
        crash_every=600 * MILLISECOND,
    )


def wide_elections(options: Options) -> Options:
    """Like ``half_replicated_entries``, but an election needs four of the five nodes, and so often
    includes a deposed leader. For Multi-Paxos.
    """
    return replace(half_replicated_entries(options), write_quorum=2)


def catalog_without_quorum(options: Options) -> Options:
    """Partition five nodes at random for long periods. For Multi-Paxos.

    Two nodes that are cut off with the leader can still write keys, but the catalog has no quorum.
    """
    pairs = write_quorum_of_two(options)
    config = replace(
        pairs.config,
        segment_bytes=4 * KIB,
        checkpoint_entries=5,
        log_tail_entries=0,
        state_hash_interval_ms=50,
    )
    quiet = replace(
        pairs,
        config=config,
        isolate_every=0,
        transfer_every=0,
        crash_every=0,
        partition_every=600 * MILLISECOND,
        partition_mean=1500 * MILLISECOND,
        flush_mean=5 * MILLISECOND,
        reads=0.0,
    )
    return with_large_values(quiet)


def regional_network(options: Options) -> Options:
    """No faults, default timing options, and 20 ms from one machine to another."""
    return _slow_network(options, 20 * MILLISECOND)


def continental_network(options: Options) -> Options:
    """No faults, default timing options, and 70 ms from one machine to another."""
    return _slow_network(options, 70 * MILLISECOND)


def global_network(options: Options) -> Options:
    """No faults, default timing options, and 150 ms from one machine to another."""
    return _slow_network(options, 150 * MILLISECOND)


def _slow_network(options: Options, delay: int) -> Options:
    default = Config()
    config = replace(
        options.config,
        tick_ms=default.tick_ms,
        heartbeat_ticks=default.heartbeat_ticks,
        election_ticks_min=default.election_ticks_min,
        election_ticks_max=default.election_ticks_max,
        snapshot_timeout_ticks=default.snapshot_timeout_ticks,
        snapshot_chunk_bytes=default.snapshot_chunk_bytes,
    )
    return replace(
        no_faults(options),
        nodes=3,
        config=config,
        delay_min=delay,
        delay_mean=delay // 50,
        loss=0.0,
        timeout=max(options.timeout, 20 * delay),
        liveness=max(options.liveness, 2000 * delay),
    )


def changing_replicas(options: Options) -> Options:
    """Raise and lower the number of replicas while members in three zones change and fail."""
    moving = moving_partitions(options)
    return replace(
        moving,
        replicas=2,
        resize_every=300 * MILLISECOND,
        zones=3,
        # These rely on a prediction of each group's future voters.
        flip_every=0,
        corrupt_rows_every=0,
        lose_state_every=0,
        wipe_every=0,
        restore_every=0,
        core_first=False,
    )


def scarce_space(options: Options) -> Options:
    """Mix quotas, full disks and reclaims with crashes, raised limits and member changes."""
    quiet = short_elections(options)
    config = replace(
        quiet.config,
        tick_ms=50,  # a discard takes seconds
        state_hash_interval_ms=5000,
        # As in production, the reserve exceeds the log that a checkpoint keeps.
        disk_reserve_bytes=32 * KIB,
        segment_bytes=4 * KIB,
        log_tail_entries=min(quiet.config.log_tail_entries, 1),
    )
    return replace(
        quiet,
        config=config,
        leases=options.leases,
        clients=2,
        operations_max=100,
        fill_every=10 * SECOND,
        strand_every=4 * SECOND,
        quota_every=8 * SECOND,
        reclaim_every=SECOND,
        crash_every=8 * SECOND,
        pause_every=8 * SECOND,
        partition_every=8 * SECOND,
        change_every=6 * SECOND,
        safety=16 * SECOND,
        limits_every=2 * SECOND,
        runs_out_of_space=True,
    )


def previous_level(options: Options) -> Options:
    """Start the cluster at the previous release's feature level, which the operator then raises."""
    return replace(options, config=replace(options.config, initial_level=OLDEST_LEVEL))


def paxos(options: Options) -> Options:
    """Use Multi-Paxos with the seed's write quorum."""
    voters = options.nodes
    if options.partitions > 1:
        voters = min(options.replicas, voters)
    write_quorum = options.write_quorum if options.write_quorum <= voters else 0
    config = replace(options.config, consensus="paxos", write_quorum=write_quorum)
    return replace(options, config=config)


PROFILES = (
    general_swarm,
    no_faults,
    short_elections,
    working_cluster,
    slow_responses,
    slow_commit_points,
    slow_decisions,
    remote_fences,
    follower_reads,
    isolated_leaders,
    lingering_leaders,
    slow_first_commits,
    quick_successions,
    half_replicated_entries,
    long_uncommitted_logs,
    power_losses,
    quick_restarts,
    rolling_restarts,
    frequent_checkpoints,
    frequent_snapshots,
    retained_log,
    long_absences,
    late_messages,
    late_votes,
    lost_responses,
    repeated_requests,
    toggling_auth,
    many_leases,
    growing_limits,
    quiet_successions,
    changing_members,
    busy_changes,
    moving_partitions,
    changing_replicas,
    catalog_without_quorum,
    many_watches,
    slow_watchers,
    large_deletes,
    old_disks,
    scarce_space,
    write_quorum_of_two,
    wide_elections,
    regional_network,
    continental_network,
    global_network,
    previous_level,
    paxos,
)
"""All profiles that the command line offers.

``test_mutants.py`` checks that a cluster without injected bugs passes with each of them.
"""


def together(*profiles: Profile) -> Profile:
    """Return a profile that applies `profiles` in order.

    >>> together(late_messages, paxos).__name__
    'late_messages+paxos'
    """

    def combined(options: Options) -> Options:
        for each in profiles:
            options = each(options)
        return options

    combined.__name__ = "+".join(each.__name__ for each in profiles)
    return combined


def profile(name: str) -> Profile:
    """Return the profile called `name`, which may join names with "+", or raise KeyError."""
    known = {each.__name__: each for each in PROFILES}
    named = [known[part] for part in name.split("+")]
    return named[0] if len(named) == 1 else together(*named)
