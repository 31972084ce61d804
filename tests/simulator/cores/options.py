"""The sizes, limits and event frequencies for one run of the consensus-only simulator.

The run's seed determines them. As in the cluster simulator, each seed disables some faults and
exaggerates others. Limits are small, so that replication windows fill up, append requests reach
their size limit and logs grow too long.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from kvorum_server.config.options import Config
from kvorum_server.consensus import PROTOCOLS

PROGRESS_EVENTS = {
    "deliver": 60.0,
    "tick": 25.0,
    "sync": 25.0,
    "propose": 8.0,
    "read": 4.0,
    "reconcile": 10.0,
}
"""Maps each event of normal operation to its weight in the random choice of the next event.

A group cannot make progress without these events, so no seed disables them.
"""

FAULTS = {
    "work": 3.0,
    "campaign": 2.0,
    "delay": 2.0,
    "arrive_late": 0.5,
    "place": 1.0,
    "duplicate": 3.0,
    "lose": 3.0,
    "send_snapshot": 6.0,
    "install": 6.0,
    "compact": 3.0,
    "crash": 1.0,
    "restart": 2.0,
    "isolate": 2.0,
    "partition": 0.5,
    "heal": 1.0,
    "hint": 2.0,
    "transfer": 1.0,
    "step_down": 0.2,
    "lose_state": 0.3,
    "fill_disk": 0.3,
    "leave_behind": 0.2,
}
"""Maps each fault to its base weight in the random choice of the next event.

Each run multiplies each weight by a random factor from ``WEIGHT_FACTORS``.
"""

WEIGHT_FACTORS = (0.0, 0.1, 0.5, 1.0, 2.0, 4.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options for one run of the consensus-only simulator.

    `event_weights` maps each event name to its weight in the random choice of the next event.
    """

    protocol: str
    machines: int
    voters: int
    wanted: int
    """The number of voters in the initial placement."""
    write_quorum: int
    payload_bytes_max: int
    config: Config
    steps: int
    batch_size: int
    """The number of messages delivered, or writes synced, in one step."""
    event_weights: dict[str, float]


def draw_options(seed: int, protocol: str) -> Options:
    """Return the options for `seed`."""
    assert protocol in PROTOCOLS
    generator = Random(f"options {protocol} {seed}")
    machines = generator.choice((3, 4, 5, 6))
    voters = min(machines, generator.choice((1, 2, 3, 3, 3, 4, 5)))
    write_quorum = generator.choice((0, 0, 2, 3)) if protocol == "paxos" else 0
    election_ticks_min = generator.choice((3, 3, 6))
    return Options(
        protocol=protocol,
        machines=machines,
        voters=voters,
        wanted=generator.choice((voters, machines)),
        write_quorum=write_quorum if write_quorum <= voters else 0,
        payload_bytes_max=generator.choice((1, 1, 200, 3000)),
        config=Config(
            heartbeat_ticks=1,
            election_ticks_min=election_ticks_min,
            election_ticks_max=election_ticks_min + generator.choice((2, 4, 8)),
            append_bytes_max=generator.choice((1, 150, 1000)),
            append_inflight_max=generator.choice((1, 3)),
            log_inflight_bytes_max=generator.choice((1, 1000, 1 << 20)),
            log_bytes_max=generator.choice((500, 5000, 1 << 20)),
            learner_lag_entries_max=generator.choice((0, 2)),
        ),
        steps=generator.choice((200, 400, 800)),
        batch_size=generator.choice((1, 2, 5)),
        event_weights={
            **PROGRESS_EVENTS,
            **{name: weight * generator.choice(WEIGHT_FACTORS) for name, weight in FAULTS.items()},
        },
    )


Profile = Callable[[Options], Options]
"""Adjusts a seed's options to expose a certain kind of bug quickly."""


def as_drawn(options: Options) -> Options:
    """Return the options unchanged."""
    return options


def _only(options: Options, **event_weights: float) -> Options:
    return replace(options, event_weights={**PROGRESS_EVENTS, **event_weights})


def short_terms(options: Options) -> Options:
    """Send entries one at a time, and depose most leaders before their first commit."""
    config = replace(
        options.config, append_bytes_max=1, append_inflight_max=1, log_inflight_bytes_max=1 << 20
    )
    weight = _only(options, isolate=5, campaign=8)
    return replace(
        weight, machines=3, voters=3, payload_bytes_max=1, config=config, steps=800, batch_size=3
    )


def reads(options: Options) -> Options:
    """Read often, while leaders change and replicas have conflicting entries."""
    options = short_terms(options)
    return _only(options, read=20, isolate=3, campaign=3, heal=1, work=1, lose=3)


def late_responses(options: Options) -> Options:
    """Restart followers within one term, and deliver messages from before the restart."""
    weight = _only(options, read=10, tick=8, work=2, delay=10, arrive_late=3, crash=3, restart=20)
    return replace(weight, machines=3, voters=3, wanted=3, write_quorum=0, steps=800)


def split_readers(options: Options) -> Options:
    """Leave a leader of five voters with a minority, while the others elect a new one."""
    config = replace(options.config, election_ticks_min=3, election_ticks_max=30)
    weight = _only(options, read=15, tick=5, partition=3, campaign=4, heal=1)
    return replace(weight, machines=5, voters=5, wanted=5, config=config, batch_size=5, steps=400)


def growing_groups(options: Options) -> Options:
    """Grow from three voters to five, and let lagging replicas campaign afterwards."""
    config = replace(
        options.config,
        append_bytes_max=1,
        log_inflight_bytes_max=1 << 20,
        learner_lag_entries_max=10,
    )
    weight = _only(options, leave_behind=5, campaign=10, isolate=5)
    return replace(
        weight,
        machines=5,
        voters=3,
        wanted=5,
        write_quorum=0,
        payload_bytes_max=1,
        config=config,
        steps=100,
        batch_size=1,
    )


def changing_members(options: Options) -> Options:
    """Make membership changes and network partitions frequent.

    The next leader may then be elected by replicas that missed a membership change.
    """
    config = replace(
        options.config, append_bytes_max=1, log_bytes_max=1 << 20, learner_lag_entries_max=10
    )
    weight = _only(
        options,
        tick=5,
        work=1,
        campaign=5,
        place=10,
        crash=0.5,
        restart=1,
        isolate=3,
        partition=5,
        heal=3,
    )
    return replace(weight, machines=5, voters=3, write_quorum=0, config=config, steps=200)


def rival_changes(options: Options) -> Options:
    """Let a deposed leader and its successor add the same machines under different IDs."""
    weight = _only(options, interrupt_change=3, work=3, arrive_late=3)
    return replace(weight, machines=6, voters=3, wanted=3, write_quorum=0, steps=100)


def lost_states(options: Options) -> Options:
    """Make replicas lose their state machine data, and send no snapshots while faults last."""
    weight = _only(options, lose_state=1, isolate=3, campaign=1, crash=0.2, restart=0.5)
    return replace(weight, machines=3, voters=3, write_quorum=0, payload_bytes_max=1)


def late_flushes(options: Options) -> Options:
    """Make leader changes likely between receiving a snapshot and installing it.

    Ticks, and therefore heartbeats, are rare, so the commit index of followers often lags.
    """
    weight = _only(
        options,
        tick=3,
        propose=15,
        lose_state=2,
        send_snapshot=10,
        install=4,
        isolate=4,
        campaign=6,
        heal=1,
        work=0.3,
    )
    return replace(
        weight, machines=3, voters=3, write_quorum=0, payload_bytes_max=1, steps=800, batch_size=2
    )


def long_logs(options: Options) -> Options:
    """Use entries that are larger than the log size limit."""
    config = replace(options.config, log_bytes_max=500, log_inflight_bytes_max=1 << 20)
    weight = _only(options, work=1, isolate=4, campaign=4, compact=3, crash=1, restart=1)
    return replace(weight, payload_bytes_max=3000, config=config)


def full_disks(options: Options) -> Options:
    """Fill disks while other replicas need a snapshot."""
    weight = _only(options, work=2, isolate=5, campaign=2, compact=5, fill_disk=2, heal=1)
    return replace(weight, machines=3, voters=3, write_quorum=0)
