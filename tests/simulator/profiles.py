"""Weather to order: what a run has to be like for a certain kind of mistake to show.

The options of a seed come from a swarm that gives every fault its chance. A *profile* takes what a
seed has drawn and turns some of it: which faults are there for certain, how often, and how tight
the limits are that make rare paths common. What it does not name stays as drawn, so that its
seeds differ from each other as all seeds do.

Profiles are functions and are put together by calling one after the other; so are their names, with
a plus between them (``late_messages+paxos``). None of them may make a sound cluster fail:
``test_mutants.py`` runs each of them on the product as it is.
"""

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

from kvorum_server.config import KIB, MIB, Config
from kvorum_server.node.limits import LargestMessages
from tests.simulator.options import SMALL_MESSAGES, Options, let_rights_change, with_large_values
from tests.simulator.world.scheduler import MILLISECOND, SECOND

Profile = Callable[[Options], Options]


def general_swarm(options: Options) -> Options:
    """What the seed has drawn, untouched."""
    return options


def calm(options: Options) -> Options:
    """Nothing strikes by itself, nobody watches or has leases; how bad the network is, and how
    crashes are, stays as drawn.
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
    """Three nodes that notice soon that their leader is gone."""
    config = replace(
        options.config,
        tick_ms=10,
        heartbeat_ticks=2,
        election_ticks_min=6,
        election_ticks_max=12,
        pending_commands_max=64,
    )
    return replace(calm(options), nodes=3, config=config, turn_mean=50)


def working_cluster(options: Options) -> Options:
    """A cluster without faults, for scenarios whose processes have enough of them; who waits in the
    end is served soon.
    """
    return replace(
        short_elections(options), loss=0.0, delay_mean=500, sync_mean=500, liveness=10 * SECOND
    )


def slow_answers(options: Options) -> Options:
    """The same, and every commit takes so long that its client is struck in the middle."""
    return replace(working_cluster(options), delay_mean=10 * MILLISECOND)


def slow_commit_points(options: Options) -> Options:
    """The same in one partition on slow disks: the step in which a client is struck is mostly the
    one that commits.
    """
    return replace(
        working_cluster(options),
        partitions=1,
        sync_mean=20 * MILLISECOND,
        delay_mean=2 * MILLISECOND,
    )


def slow_decisions(options: Options) -> Options:
    """The same on slow disks: what is decided is not written everywhere for a while, and others ask
    again in between.
    """
    return replace(
        working_cluster(options), partitions=4, sync_mean=30 * MILLISECOND, liveness=60 * SECOND
    )


def isolated_leaders(options: Options) -> Options:
    """A leader that nobody but readers can reach is replaced, again and again."""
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
    """Followers notice at once that they are cut off from their leader, and it steps down only
    after a long election timeout: so long two nodes take themselves for the leader. Writers give
    up soon what they have sent to the old one.
    """
    isolated = isolated_leaders(options)
    return replace(
        isolated,
        config=replace(isolated.config, election_ticks_min=20, election_ticks_max=22),
        silence=0.0,
        isolate_every=300 * MILLISECOND,
        transfer_every=300 * MILLISECOND,
        rights_every=0,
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
    """Leaders die soon after they were elected; each has lost track of what the last one did."""
    return replace(
        isolated_leaders(options),
        crash_every=250 * MILLISECOND,
        crash_all=0.0,
        restart_mean=60 * MILLISECOND,
        transfer_every=200 * MILLISECOND,
    )


def half_replicated_entries(options: Options) -> Options:
    """Five nodes, one entry at a time over a slow network, and hardly a leader gets through with
    its first entry: figure 8 of the Raft paper as an everyday event.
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


def power_losses(options: Options) -> Options:
    """Every crash loses what was not synced, and syncs take their time."""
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
    """Processes die and are back before anybody has noticed."""
    return replace(
        power_losses(options), power_loss=0.3, restart_mean=5 * MILLISECOND, sync_mean=500
    )


def rolling_restarts(options: Options) -> Options:
    """Somebody restarts the machines one after the other, under load."""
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
    """The state is flushed and the log is cut every few entries, and restarts find out."""
    restarts = quick_restarts(options)
    config = replace(restarts.config, checkpoint_entries=5, log_tail_entries=0, segment_bytes=4096)
    return replace(restarts, config=config, flush_mean=20 * MILLISECOND)


def frequent_snapshots(options: Options) -> Options:
    """A node that was away for a moment needs a snapshot, in many small chunks."""
    away = quick_successions(options)
    config = replace(
        away.config,
        checkpoint_entries=3,
        log_tail_entries=0,
        snapshot_chunk_bytes=200,
        snapshot_window=2,
    )
    return replace(away, config=config, flush_mean=5 * MILLISECOND, reads=0.1)


def long_absences(options: Options) -> Options:
    """Who was away has missed more than a frame holds, and the others still have all of it."""
    away = short_elections(options)
    config = replace(
        away.config,
        append_bytes_max=MIB,
        checkpoint_bytes=MIB,
        checkpoint_entries=10_000,
        checkpoint_age_ms=100_000,
        log_bytes_max=MIB,
    )
    return replace(
        away,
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


def slow_beginnings(options: Options) -> Options:
    """Leaders are replaced often, and an entry takes much longer than a heartbeat."""
    return replace(isolated_leaders(options), sync_mean=15 * MILLISECOND, timeout=200 * MILLISECOND)


def late_messages(options: Options) -> Options:
    """Messages come late, twice and in any order, while leaders change."""
    return replace(
        quick_successions(options),
        delay_mean=10 * MILLISECOND,
        duplication=0.3,
        reordering=0.4,
        timeout=200 * MILLISECOND,
    )


def late_votes(options: Options) -> Options:
    """Five nodes that campaign at nearly the same time, on a network as slow as their patience."""
    late = late_messages(options)
    config = replace(late.config, election_ticks_max=8)
    return replace(late, nodes=5, config=config, delay_mean=20 * MILLISECOND)


def changing_rights(options: Options) -> Options:
    """Somebody lets rights count and cease to count, again and again, under load."""
    work = repeated_requests(options)
    return replace(let_rights_change(work, every=100 * MILLISECOND), request_ids=0.3)


def repeated_requests(options: Options) -> Options:
    """Half of what clients say arrives twice, the second time long after the answer."""
    return replace(
        lost_answers(options),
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
    """At any moment some lease is granted, renewed or over, while leaders change."""
    return replace(
        quick_successions(options),
        leases=1.0,
        sync_mean=10 * MILLISECOND,
        crash_every=600 * MILLISECOND,
        reads=0.1,
        clients=6,
    )


def quiet_successions(options: Options) -> Options:
    """Hardly anybody writes, so only heartbeats tell the time; who leads next has often just been
    restarted, and has forgotten it.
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
    """Machines come and go all the time, and leaders with them."""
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
    """Members change while many small entries are under way, and some follower is always behind:
    old and new members hold different parts of the log.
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
    """Members join, leave, are emptied and die, and partitions move after them. For scenarios."""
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
    """Restless watchers on nodes that come and go, while hardly anybody reads."""
    return replace(quick_successions(options), watchers=5, reads=0.1, clients=5)


def slow_watchers(options: Options) -> Options:
    """The same over a slow network: what there is to tell often waits for who is told."""
    many = many_watches(options)
    config = replace(many.config, replies_bytes_max=500)
    return replace(
        many, config=config, delay_mean=10 * MILLISECOND, clients=6, liveness=10 * SECOND
    )


def old_disks(options: Options) -> Options:
    """Old copies of disks come back, in place of the present ones or beside them."""
    return replace(
        short_elections(options),
        restore_every=100 * MILLISECOND,
        crash_every=600 * MILLISECOND,
        restart_mean=50 * MILLISECOND,
    )


def lost_answers(options: Options) -> Options:
    """Clients are often not told, ask again, and some of their requests arrive twice."""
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


def two_keep_a_write(options: Options) -> Options:
    """Of five nodes two are enough to write, and the others are often cut off from them. For
    Multi-Paxos.
    """
    return replace(
        quick_successions(options),
        nodes=5,
        write_quorum=2,
        partition_every=150 * MILLISECOND,
        partition_mean=150 * MILLISECOND,
        one_way=0.0,
        crash_every=600 * MILLISECOND,
    )


def lonely_catalogs(options: Options) -> Options:
    """Two of five nodes are often alone for long: they go on writing, and their catalog cannot. For
    Multi-Paxos.
    """
    pairs = two_keep_a_write(options)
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
        calm(options),
        nodes=3,
        config=config,
        delay_min=delay,
        delay_mean=delay // 50,
        loss=0.0,
        timeout=max(options.timeout, 20 * delay),
        liveness=max(options.liveness, 2000 * delay),
    )


def paxos(options: Options) -> Options:
    """ConsensusCore by Multi-Paxos, with the write quorum that the seed has drawn for it."""
    voters = options.nodes
    if options.partitions > 1:
        voters = min(options.replicas, voters)
    write_quorum = options.write_quorum if options.write_quorum <= voters else 0
    config = replace(options.config, consensus="paxos", write_quorum=write_quorum)
    return replace(options, config=config)


PROFILES = (
    general_swarm,
    calm,
    short_elections,
    working_cluster,
    slow_answers,
    slow_commit_points,
    slow_decisions,
    isolated_leaders,
    lingering_leaders,
    slow_beginnings,
    quick_successions,
    half_replicated_entries,
    power_losses,
    quick_restarts,
    rolling_restarts,
    frequent_checkpoints,
    frequent_snapshots,
    long_absences,
    late_messages,
    late_votes,
    lost_answers,
    repeated_requests,
    changing_rights,
    many_leases,
    quiet_successions,
    changing_members,
    busy_changes,
    moving_partitions,
    lonely_catalogs,
    many_watches,
    slow_watchers,
    old_disks,
    two_keep_a_write,
    regional_network,
    continental_network,
    global_network,
    paxos,
)
"""All of them, for the command line and for the test that no sound cluster fails under any."""


def together(*profiles: Profile) -> Profile:
    """One after the other.

    >>> together(late_messages, paxos).__name__
    'late_messages+paxos'
    """

    def all_of_them(options: Options) -> Options:
        for each in profiles:
            options = each(options)
        return options

    all_of_them.__name__ = "+".join(each.__name__ for each in profiles)
    return all_of_them


def profile(name: str) -> Profile:
    """The profile of that name, or several with a plus between them; raises KeyError."""
    known = {each.__name__: each for each in PROFILES}
    named = [known[part] for part in name.split("+")]
    return named[0] if len(named) == 1 else together(*named)
