"""All scenarios by name, for the command line, the tests and the campaign."""

from collections.abc import Callable
from dataclasses import replace

from tests.simulator.options import Options
from tests.simulator.profiles import Profile, general_swarm
from tests.simulator.scenarios import (
    abandoning,
    half_broken,
    holding,
    stalled_catalog,
    sustained_loads,
    unreadable_states,
)
from tests.simulator.scenarios.banking import Banking
from tests.simulator.scenarios.booking import Booking
from tests.simulator.scenarios.counters import Counters
from tests.simulator.scenarios.counting import Counting
from tests.simulator.scenarios.electing import Electing
from tests.simulator.scenarios.etcd_calls import EtcdCalls, options_for_etcd
from tests.simulator.scenarios.fencing import Fencing, Pipeline
from tests.simulator.scenarios.finishing import Finishing
from tests.simulator.scenarios.gathering import Gathering
from tests.simulator.scenarios.grpc_calls import GrpcCalls
from tests.simulator.scenarios.listing import Listing
from tests.simulator.scenarios.locking import Locking
from tests.simulator.scenarios.meeting import Meeting
from tests.simulator.scenarios.merging import Merging
from tests.simulator.scenarios.ordering import Ordering
from tests.simulator.scenarios.publishing import Publishing
from tests.simulator.scenarios.reading import Reading
from tests.simulator.scenarios.repeating import Repeating
from tests.simulator.scenarios.retrying import Retrying
from tests.simulator.scenarios.reverting import Reverting
from tests.simulator.scenarios.run import Scenario, ScenarioRun, report_of
from tests.simulator.scenarios.sharing import Sharing
from tests.simulator.scenarios.sustained import report_of_load
from tests.simulator.scenarios.taking_turns import TakingTurns
from tests.simulator.scenarios.watching import Watching
from tests.simulator.scenarios.working import Working
from tests.simulator.simulation import Report

WITH_FAULTS: dict[str, Callable[[ScenarioRun], Scenario]] = {
    "accounts": Banking,
    "batches": Finishing,
    "counters": Counters,
    "counting": Counting,
    "double barrier": Meeting,
    "election": Electing,
    "etcd": EtcdCalls,
    "fencing": Fencing,
    "groups": Ordering,
    "grpc": GrpcCalls,
    "job keys": Merging,
    "lists": Listing,
    "lock": Locking,
    "news": Publishing,
    "party": Gathering,
    "pipeline": Pipeline,
    "places": Booking,
    "queue": Working,
    "reads": Reading,
    "repeated requests": Repeating,
    "retries": Retrying,
    "revert": Reverting,
    "shared locks": Sharing,
    "turns": TakingTurns,
    "watching": Watching,
}


def at_highest_level(options: Options) -> Options:
    """Start at the feature level that locks and the consumers of queues require."""
    return replace(options, config=replace(options.config, initial_level=0))


QUEUE_SCENARIOS = ("batches", "groups", "job keys", "pipeline", "queue", "retries")
LOCK_SCENARIOS = ("counters", "election", "fencing", "lock", "shared locks", "turns")
ADAPTERS: dict[str, Profile] = {
    **dict.fromkeys(QUEUE_SCENARIOS + LOCK_SCENARIOS, at_highest_level),
    "etcd": options_for_etcd,
}
UNDER_LOAD = {
    "contention under load": sustained_loads.contention,
    "readers under load": sustained_loads.readers,
    "upkeep under load": sustained_loads.upkeep,
    "writers under load": sustained_loads.writers,
}
SCENARIOS = (
    *WITH_FAULTS,
    *UNDER_LOAD,
    *half_broken.FAULTS,
    *unreadable_states.FAULTS,
    holding.NAME,
    abandoning.NAME,
    stalled_catalog.NAME,
)


def run_scenario(
    name: str, seed: int, *, profile: Profile = general_swarm, print_lines: bool = False
) -> Report:
    """Run the scenario called `name`. Failures are reported, not raised."""
    if name in UNDER_LOAD:
        return report_of_load(seed, UNDER_LOAD[name], profile=profile, print_lines=print_lines)
    for module in (holding, abandoning, stalled_catalog):
        if name == module.NAME:
            return module.report_of(seed, profile=profile, print_lines=print_lines)
    for module in (half_broken, unreadable_states):
        if name in module.FAULTS:
            return module.report_of(seed, name, profile=profile, print_lines=print_lines)
    adapt = ADAPTERS.get(name, general_swarm)
    return report_of(seed, WITH_FAULTS[name], profile=profile, adapt=adapt, print_lines=print_lines)
