"""The cluster size, fault rates and limits that a seed determines before its run.

In swarm testing (Groce et al., 2012), runs that disable some faults and exaggerate others find more
bugs than runs with a little of everything. Each seed therefore first chooses its fault types and
then their rates. Like FoundationDB's knobs, it also sets small ``Config`` limits, which make
single-command batches, frequent checkpoints and multi-chunk snapshots common.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_server.config.options import GIB, KIB, Config
from kvorum_server.node.limits import LargestMessages
from tests.simulator.world.scheduler import MILLISECOND, SECOND

MOVES = 0.4
"""The fraction of multi-partition runs in which members join and leave."""

MOVING_NODES_MIN = 3
"""With fewer nodes, no partition could move."""

LARGE_VALUE_BYTES = 400
"""The size of values in runs that use large values.

At this size, a transaction that writes every key of the workload reaches the 2 KiB entry size limit
of those runs.
"""

SMALL_MESSAGES = LargestMessages(of_nodes=4 * KIB, of_clients=KIB)
"""Scaled-down message size limits.

Simulated requests are small, so they would never come close to the production limits.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of a run. Times are virtual microseconds, and 0 disables a fault."""

    nodes: int
    partitions: int
    replicas: int
    """The replicas per partition, given enough nodes. A single partition uses all nodes."""
    zones: int
    """The number of zones, or 0 if zones are not configured."""
    weight_max: int
    """The highest machine weight. The lowest is 1."""
    config: Config
    write_quorum: int
    """The write quorum for Multi-Paxos profiles, or 0 for a majority."""

    # Network
    delay_min: int
    delay_mean: int
    loss: float
    duplication: float
    reordering: float
    corruption: float
    """The fraction of frames that arrive corrupt."""
    outbox_frames_max: int
    """The number of frames in flight to one peer, beyond which frames wait or are dropped."""
    largest_messages: LargestMessages
    """The message size limits. A larger message between nodes breaks its stream."""
    encode_frames: float
    """The fraction of network frames that are really serialized and parsed.

    The others are passed as Python objects.
    """

    # Mean time between two faults of a kind; 0 = never
    crash_every: int
    ambush: float
    """The fraction of single-machine crashes that interrupt an append, sync, send or recovery."""
    crash_all: float
    """The fraction of crashes that affect all nodes simultaneously."""
    graceful: float
    """The fraction of single-machine crashes that are a graceful stop (SIGTERM).

    1 means a rolling restart without other faults, in which no outcome may be unknown.
    """
    power_loss: float
    """The fraction of crashes that lose unsynced data. The others are like kill -9."""
    restart_mean: int
    partition_every: int
    partition_mean: int
    one_way: float
    isolate_every: int
    """The interval between isolations of a leader and some clients, each about an election long."""
    overthrow: float
    """The fraction of leaders that are partitioned soon after their election."""
    overthrow_mean: int
    clog_every: int
    clog_mean: int
    swizzle: float
    """The fraction of link stalls that affect the links of several machines in turn."""
    pause_every: int
    pause_mean: int
    slow_every: int
    slow_mean: int
    slowness_max: float
    clock_step_every: int
    clock_step_ms_max: int
    fill_every: int
    fill_mean: int
    reclaim_every: int = 0
    quota_every: int = 0
    """The mean interval between restarts of a node with a quota near the size of its files."""
    strand_every: int = 0
    """The mean interval between reclaims on a disk that stays full for several seconds."""
    runs_out_of_space: bool = False
    """Whether the run ends with ``check_writes_resume``."""
    error_every: int
    full_errors: float
    """The fraction of disk errors that are ENOSPC. The others are EIO."""
    stick_every: int
    stick_mean: int
    slow_reads_every: int
    flip_every: int
    corrupt_rows_every: int
    lose_state_every: int
    wipe_every: int
    restore_every: int
    change_every: int
    """The mean interval between membership changes, or 0 for none."""
    drains: float
    """The fraction of membership changes that drain a member or undo a drain.

    It is used only in runs with several key partitions. If it is not 0, the replicas must be
    balanced across the members at the end of the run.
    """
    resize_every: int
    """The mean interval between changes of the number of replicas, to ``replicas`` or more."""
    limits_every: int
    """The mean interval between raises of cluster limits."""
    transfer_every: int
    auth_toggle_every: int
    """The mean time in microseconds between two commands that randomly enable or disable auth.

    0 leaves auth disabled.
    """
    silence: float
    """The fraction of broken connections that are detected late."""

    # Machines
    sync_mean: int
    flush_mean: int
    turn_mean: int
    row_time: int = 0
    """The time that a turn needs for each row that it writes, which is the cost of applying."""
    clock_drift: float

    # Clients
    clients: int
    in_flight: int
    keys: int
    value_bytes: int
    """The length of most values, or 0 for plain numbers."""
    operations_max: int
    """The total number of operations of all clients while faults are injected."""
    reads: float
    """The fraction of operations that are reads. Every third client only reads."""
    stale: float
    """The fraction of reads that may be stale."""
    follower_reads: bool = False
    """Whether clients send linearizable reads to any replica."""
    timeout: int
    give_up: float
    without_session: float
    request_ids: float
    """The fraction of writes that use a request ID instead of a session.

    Writes already selected by ``without_session`` use neither.
    """
    leases: float
    """The fraction of writes that involve leases."""
    ranges: bool
    watchers: int
    """Clients that only watch."""

    # Phases
    safety: int
    liveness: int
    core_first: bool
    """Whether a minimal quorum must make progress on its own before everything is repaired."""

    @property
    def think_mean(self) -> int:
        """The mean pause between a client's bursts of operations, in microseconds.

        It is chosen so that ``operations_max`` operations last about as long as faults are
        injected.
        """
        burst = (1 + self.in_flight) / 2
        return int(self.safety * burst * self.clients / self.operations_max)

    def config_of(self, name: str) -> Config:
        """Return the configuration of a machine, with a zone and weight derived from `name`."""
        generator = random.Random(name)
        zone = f"zone {generator.randrange(self.zones)}" if self.zones else ""
        return replace(self.config, zone=zone, weight=generator.randint(1, self.weight_max))

    def describe(self) -> str:
        """Return one line per option, omitting limits that have their default value."""
        lines = []
        for option in fields(self):
            value = getattr(self, option.name)
            if isinstance(value, Config):
                lines.extend(_differences(value))
            else:
                lines.append(f"{option.name} = {value}")
        return "\n".join(lines)


def _differences(config: Config) -> list[str]:
    default = Config()
    return [
        f"config.{option.name} = {getattr(config, option.name)}"
        for option in fields(config)
        if getattr(config, option.name) != getattr(default, option.name)
    ]


@dataclass(frozen=True, slots=True)
class Draw:
    """A random source for one group of options, independent of the other groups."""

    generator: random.Random

    def sometimes[Choice](self, probability: float, present: Choice, absent: Choice) -> Choice:
        """Return `present` with the given probability, otherwise `absent`."""
        return present if self.generator.random() < probability else absent

    def between(self, low: float, high: float) -> float:
        """Return a random float in the range."""
        return round(self.generator.uniform(low, high), 4)

    def span(self, low: int, high: int) -> int:
        """Return a random integer in the range."""
        return self.generator.randrange(low, high)

    def rare(self, probability: float, mean_low: int, mean_high: int) -> int:
        """Return a random mean time between two faults of one kind, in microseconds.

        The fault is enabled with the given `probability`. Otherwise return 0, which disables it.
        The mean is between `mean_low` and `mean_high` milliseconds, but ten times shorter in one
        run out of ten.
        """
        mean = self.span(mean_low, mean_high) * MILLISECOND
        if self.generator.random() < 0.1:
            mean = mean // 10 + 1
        return self.sometimes(probability, mean, 0)


def without_faults(options: Options) -> Options:
    """Return `options` with all random faults disabled."""
    intervals = {one.name: 0 for one in fields(options) if one.name.endswith("_every")}
    rates = dict.fromkeys(("loss", "duplication", "reordering", "corruption", "overthrow"), 0.0)
    steady = {"silence": 0.0, "clock_drift": 0.0, "core_first": False, "outbox_frames_max": 1000}
    changes: dict[str, Any] = {**intervals, **rates, **steady}
    return replace(options, **changes)


def draw_options(seed: int) -> Options:
    """Return the options for `seed`."""
    options = _with_leases(_draw_base_options(seed), random.Random(f"leases {seed}"))
    options = _with_request_ids(options, Draw(random.Random(f"request ids {seed}")))
    # The label is part of the random seed. Changing it would change every run.
    options = _with_auth_toggling(options, Draw(random.Random(f"rights {seed}")))
    options = _with_initial_level(options, Draw(random.Random(f"initial level {seed}")))
    options = _with_space_faults(options, Draw(random.Random(f"space {seed}")))
    options = replace(options, follower_reads=random.Random(f"followers {seed}").random() < 0.5)
    return (
        with_large_values(options) if random.Random(f"values {seed}").random() < 0.15 else options
    )


def _with_space_faults(options: Options, draw: Draw) -> Options:
    """Add reclaims and quotas to most of the runs that have full disks."""
    if not options.fill_every:
        return options
    return replace(
        options, reclaim_every=draw.rare(0.8, 300, 2000), quota_every=draw.rare(0.5, 1000, 3000)
    )


def _with_initial_level(options: Options, draw: Draw) -> Options:
    """Start most clusters at the highest feature level, and one in four at the previous one."""
    level = draw.sometimes(0.25, OLDEST_LEVEL, 0)
    return replace(options, config=replace(options.config, initial_level=level))


def with_large_values(options: Options) -> Options:
    """Use large values, which quickly fill log segments and need many snapshot chunks."""
    entry_bytes_max = min(options.config.entry_bytes_max, 2 * KIB)
    config = replace(options.config, entry_bytes_max=entry_bytes_max)
    return replace(
        options, config=config, value_bytes=LARGE_VALUE_BYTES, largest_messages=LargestMessages()
    )


def with_partitions(options: Options, seed: int) -> Options:
    """Spread the keys over several partitions, each on a subset of the nodes.

    This requires clients that route requests by key.
    """
    generator = random.Random(f"partitions {seed}")
    return replace(
        options,
        partitions=generator.choice((1, 2, 3, 5)),
        replicas=generator.choice((1, 2, 3, 3)),
    )


def with_moves(options: Options, seed: int) -> Options:
    """Enable membership changes, drains, zones and weights in some multi-partition runs."""
    draw = Draw(random.Random(f"moves {seed}"))
    if options.partitions == 1 or draw.generator.random() > MOVES:
        return options
    config = replace(
        options.config,
        preferred_leader_wait_ms=draw.span(50, 1000),
        node_absence_ms_max=draw.span(400, 3000),
        moving_groups_max=draw.span(1, 5),
    )
    return replace(
        options,
        config=config,
        nodes=max(options.nodes, MOVING_NODES_MIN),
        zones=draw.generator.choice((0, 2, 3)),
        weight_max=draw.generator.choice((1, 1, 3)),
        change_every=draw.span(100, 800) * MILLISECOND,
        drains=draw.between(0.2, 0.6),
    )


def with_raised_limits(options: Options, seed: int) -> Options:
    """Let the operator raise limits in some runs."""
    draw = Draw(random.Random(f"limits {seed}"))
    return replace(options, limits_every=draw.sometimes(0.4, draw.span(100, 1000) * MILLISECOND, 0))


def _with_leases(options: Options, generator: random.Random) -> Options:
    """Add the lease options, using a separate random generator."""
    config = replace(
        options.config,
        lease_ttl_ms_min=1,
        leases_max=generator.choice((100_000, 100_000, 3)),
        lease_keys_max=generator.choice((10_000, 10_000, 1, 2)),
    )
    leases = round(generator.uniform(0.2, 0.9), 4) if generator.random() < 0.5 else 0.0
    return replace(options, config=config, leases=leases)


def _with_request_ids(options: Options, draw: Draw) -> Options:
    """Enable request IDs in some runs. Sometimes limit groups to remembering a few dozen IDs."""
    request_ids = draw.sometimes(0.3, draw.between(0.1, 1.0), 0.0)
    bytes_max = draw.sometimes(0.3, 2 * KIB, options.config.request_ids_bytes_max)
    config = replace(options.config, request_ids_bytes_max=bytes_max)
    return replace(options, config=config, request_ids=request_ids)


def _with_auth_toggling(options: Options, draw: Draw) -> Options:
    """Toggle auth in some runs."""
    every = draw.sometimes(0.3, draw.span(100, 2000) * MILLISECOND, 0)
    return toggle_auth(options, every=every) if every else options


def toggle_auth(options: Options, *, every: int) -> Options:
    """Return `options` with auth randomly enabled or disabled about `every` microseconds apart."""
    # Auth requires the TLS options to be set. The simulator never opens these dummy files.
    config = replace(options.config, tls_certificate="node.pem", tls_key="key", tls_ca="ca")
    return replace(options, config=config, auth_toggle_every=every)


def _draw_messages(seed: int) -> LargestMessages:
    return random.Random(f"messages {seed}").choice((LargestMessages(), SMALL_MESSAGES))


def _draw_retention(seed: int) -> int:
    return random.Random(f"retention {seed}").choice((0, 0, 8 * KIB, GIB))


def _draw_base_options(seed: int) -> Options:
    generator = random.Random(f"options {seed}")
    draw = Draw(generator)
    sometimes, between, span = draw.sometimes, draw.between, draw.span
    return Options(
        nodes=generator.choice((1, 3, 3, 3, 3, 3, 5)),
        partitions=1,
        replicas=1,
        zones=0,
        weight_max=1,
        config=replace(_draw_config(generator), log_retention_bytes=_draw_retention(seed)),
        write_quorum=random.Random(f"write quorum {seed}").choice((0, 0, 2, 3, 4)),
        delay_min=span(20, 200),
        delay_mean=sometimes(0.2, span(5, 40) * MILLISECOND, span(50, 2000)),
        loss=sometimes(0.5, between(0.0, 0.15), 0.0),
        duplication=sometimes(0.5, between(0.0, 0.2), 0.0),
        reordering=sometimes(0.5, between(0.0, 0.3), 0.0),
        largest_messages=_draw_messages(seed),
        encode_frames=generator.choice((0.0, 0.2, 1.0)),
        crash_every=sometimes(0.7, span(300, 2500) * MILLISECOND, 0),
        crash_all=sometimes(0.3, between(0.0, 0.4), 0.0),
        graceful=0.2,
        power_loss=generator.choice((0.0, 0.5, 1.0)),
        restart_mean=span(20, 700) * MILLISECOND,
        partition_every=sometimes(0.6, span(200, 1500) * MILLISECOND, 0),
        partition_mean=span(50, 1200) * MILLISECOND,
        one_way=generator.choice((0.0, 0.0, 0.3, 1.0)),
        isolate_every=sometimes(0.5, span(200, 1500) * MILLISECOND, 0),
        pause_every=sometimes(0.4, span(200, 2000) * MILLISECOND, 0),
        pause_mean=span(20, 1000) * MILLISECOND,
        fill_every=sometimes(0.2, span(300, 2000) * MILLISECOND, 0),
        fill_mean=span(50, 1500) * MILLISECOND,
        transfer_every=sometimes(0.3, span(300, 2000) * MILLISECOND, 0),
        auth_toggle_every=0,
        silence=generator.choice((0.0, 0.2, 1.0)),
        sync_mean=sometimes(0.2, span(5, 50) * MILLISECOND, span(100, 2000)),
        flush_mean=span(1, 100) * MILLISECOND,
        turn_mean=span(20, 500),
        clock_drift=sometimes(0.4, between(0.0, 0.3), 0.0),
        clients=span(2, 9),
        in_flight=span(1, 7),
        keys=span(1, 7),
        value_bytes=0,
        operations_max=span(100, 1000),
        reads=between(0.0, 0.7),
        stale=sometimes(0.5, between(0.0, 0.5), 0.0),
        timeout=span(50, 400) * MILLISECOND,
        give_up=sometimes(0.3, between(0.0, 0.1), 0.0),
        without_session=sometimes(0.3, between(0.0, 0.2), 0.0),
        request_ids=0.0,
        leases=0.0,
        ranges=generator.random() < 0.6,
        safety=span(2000, 5000) * MILLISECOND,
        liveness=60 * SECOND,
        overthrow=sometimes(0.15, between(0.3, 1.0), 0.0),
        overthrow_mean=span(1, 40) * MILLISECOND,
        watchers=random.Random(f"watchers {seed}").choice((0, 0, 1, 3)),
        **_draw_faults(Draw(random.Random(f"faults {seed}"))),
    )


def _draw_faults(faults: Draw) -> dict[str, Any]:
    """Return the machine, disk, membership and corruption faults, from a separate generator."""
    return {
        "corruption": faults.sometimes(0.3, faults.between(0.0, 0.05), 0.0),
        "outbox_frames_max": faults.sometimes(0.2, faults.span(1, 4), 1000),
        "clog_every": faults.rare(0.4, 200, 2000),
        "clog_mean": faults.span(50, 1500) * MILLISECOND,
        "swizzle": faults.sometimes(0.5, faults.between(0.0, 1.0), 0.0),
        "ambush": faults.generator.choice((0.0, 0.3, 0.8)),
        "slow_every": faults.rare(0.3, 300, 2000),
        "slow_mean": faults.span(100, 1500) * MILLISECOND,
        "slowness_max": faults.between(5, 300),
        "clock_step_every": faults.rare(0.2, 300, 2000),
        "clock_step_ms_max": faults.generator.choice((10, 300, 5000)),
        "error_every": faults.rare(0.3, 300, 3000),
        "full_errors": faults.sometimes(0.5, faults.between(0.0, 1.0), 0.0),
        "stick_every": faults.rare(0.3, 300, 3000),
        "stick_mean": faults.span(100, 3000) * MILLISECOND,
        "flip_every": faults.rare(0.2, 500, 4000),
        "corrupt_rows_every": faults.rare(0.15, 500, 4000),
        "lose_state_every": faults.rare(0.15, 500, 4000),
        "wipe_every": faults.rare(0.15, 500, 4000),
        "restore_every": faults.rare(0.2, 500, 4000),
        "change_every": faults.rare(0.4, 300, 2500),
        "drains": 0.0,
        "resize_every": 0,
        "limits_every": 0,
        "core_first": faults.generator.random() < 0.5,
        "slow_reads_every": faults.rare(0.2, 300, 2000),
    }


def _draw_config(generator: random.Random) -> Config:
    """Return a configuration in which each limit is tight in half of the runs."""

    def tight(default: int, choices: Sequence[int]) -> int:
        return generator.choice(choices) if generator.random() < 0.5 else default

    default = Config()
    heartbeat_ticks = generator.choice((1, 2, 2, 3))
    election_ticks_min = generator.randrange(2 * heartbeat_ticks + 2, 15)
    config = Config(
        tick_ms=generator.choice((10, 15, 15, 25)),
        heartbeat_ticks=heartbeat_ticks,
        election_ticks_min=election_ticks_min,
        election_ticks_max=election_ticks_min + generator.randrange(3, 25),
        entry_commands_max=tight(default.entry_commands_max, (1, 2, 5)),
        entry_bytes_max=tight(default.entry_bytes_max, (1, 100, 1000)),
        apply_commands_max=tight(default.apply_commands_max, (1, 3, 20)),
        inbox_events_max=tight(default.inbox_events_max, (2, 64)),
        pending_commands_max=tight(default.pending_commands_max, (2, 10)),
        range_keys_max=tight(default.range_keys_max, (1, 2, 50)),
        scan_page_keys_max=tight(default.scan_page_keys_max, (1, 3)),
        scan_page_bytes_max=tight(default.scan_page_bytes_max, (1, 100)),
        scan_slice_rows=tight(default.scan_slice_rows, (1, 2)),
        session_idle_ms=tight(default.session_idle_ms, (2000, 10_000)),
        session_window=tight(default.session_window, (8, 64)),
        session_bytes_max=tight(default.session_bytes_max, (2000, 20_000)),
        sessions_max=tight(default.sessions_max, (100, 1000)),
        log_bytes_max=tight(default.log_bytes_max, (2 * KIB, 20 * KIB)),
        log_inflight_bytes_max=tight(default.log_inflight_bytes_max, (1, 2 * KIB)),
        log_tail_entries=tight(default.log_tail_entries, (0, 1, 10)),
        segment_bytes=tight(64 * KIB, (4 * KIB, 8 * KIB)),
        checkpoint_bytes=tight(default.checkpoint_bytes, (1, 2 * KIB, 10 * KIB)),
        checkpoint_entries=tight(default.checkpoint_entries, (1, 5, 30)),
        checkpoint_age_ms=tight(default.checkpoint_age_ms, (100, 1000)),
        snapshot_chunk_bytes=tight(default.snapshot_chunk_bytes, (1, 100, 1000)),
        snapshot_window=tight(default.snapshot_window, (1, 2)),
        snapshot_timeout_ticks=tight(default.snapshot_timeout_ticks, (10, 40)),
        append_bytes_max=tight(default.append_bytes_max, (1, 100, 1000)),
        append_inflight_max=tight(default.append_inflight_max, (1, 2)),
        disk_reserve_bytes=tight(default.disk_reserve_bytes, (0, 8 * KIB, 100 * KIB)),
        history_revisions_max=tight(default.history_revisions_max, (5, 50)),
        history_age_ms=tight(default.history_age_ms, (100, 1000)),
        compaction_slice_rows=tight(default.compaction_slice_rows, (1, 3)),
        state_hash_interval_ms=tight(default.state_hash_interval_ms, (50, 500, 2000)),
        state_hash_slice_rows=tight(default.state_hash_slice_rows, (1, 10)),
        watch_progress_interval_ms=200,
        watch_silence_ms_max=1000,
        peer_outbox_bytes_max=tight(default.peer_outbox_bytes_max, (1, 2000)),
    )
    # Not drawn, because another draw would change the run of every known seed.
    age_ms, size = {0: (2000, 100 * KIB), 1: (default.undo_age_ms, 4 * KIB)}.get(
        config.election_ticks_max % 5, (0, 0)
    )
    return replace(config, undo_age_ms=age_ms, undo_bytes_max=size)
