"""The pytest plugin that decides in which tier, and so in which step of CI, a test runs.

`tier_of` puts every test into exactly one tier, so a new file runs in CI without being listed.
``--tier=NAME`` runs one of the `TIERS` or of the `SAMPLES`, and collects only its paths.
"""

import os
from collections import Counter
from collections.abc import Iterator

import pytest

SLOW_PATHS = (
    "docs/examples/",
    "tests/chaos/",
    "tests/deploy/",
    "tests/etcd/",
    "tests/power_loss/",
    "tests/simulator/mutants/",
    "tests/simulator/scenarios/",
    "tests/simulator/test_campaign.py",
    "tests/simulator/test_cores.py",
    "tests/simulator/test_state_damage.py",
)
"""The paths whose tests are all slow. Elsewhere, see `is_slow`."""

CORE_PATHS = (
    "tests/contract",
    "tests/scripts",
    "tests/simulator/test_simulator.py",
    "tests/unit/client",
    "tests/unit/server",
)
SCENARIO_PATH = "tests/simulator/scenarios"
FLOOD_PATH = "tests/integration/capacity/test_grpc_bounds.py"

TIERS = {
    "core": CORE_PATHS,
    "medium": (),
    # Collecting the doctests would put the sources ahead of the compiled core.
    "clusters": ("tests", "docs/examples"),
    "floods": (FLOOD_PATH,),
    "scenarios": (SCENARIO_PATH,),
    "mutants": ("tests/simulator",),
}
"""The paths to collect for each tier. Without any, all are collected."""

SAMPLES = {
    "quick": (
        "tests/contract",
        "tests/integration/cli/test_cli.py",
        "tests/integration/client/test_client.py",
        "tests/integration/cluster/test_discovery.py",
        "tests/integration/cluster/test_faults.py",
        "tests/integration/cluster/test_smoke.py",
        "tests/integration/coordination/locks/test_elections.py",
        "tests/integration/coordination/locks/test_exclusion.py",
        "tests/integration/coordination/queues/test_delivery.py",
        "tests/integration/coordination/test_counters.py",
        "tests/integration/recovery/test_backup.py",
        "tests/integration/recovery/test_repair.py",
        "tests/integration/security/test_tls.py",
        "tests/scripts",
        "tests/unit/proto",
        "tests/unit/server/consensus",
        "tests/unit/server/discovery",
        "tests/unit/server/kv",
        "tests/unit/server/multigroup/test_replica_manager.py",
        "tests/unit/server/placement",
        "tests/unit/server/storage/test_snapshot_install.py",
        "tests/unit/server/storage/test_wal.py",
    ),
    # Several of these depend on the internals of asyncio or multiprocessing.
    "newest": (
        "tests/integration/cli/test_cli.py",
        "tests/integration/client/test_child_processes.py",
        "tests/integration/client/test_client.py",
        "tests/integration/coordination/locks/test_admission.py",
        "tests/integration/coordination/locks/test_blocks.py",
        "tests/integration/coordination/locks/test_contexts.py",
        "tests/integration/coordination/locks/test_decorators.py",
        "tests/integration/coordination/locks/test_elections.py",
        "tests/integration/coordination/locks/test_exclusion.py",
        "tests/integration/coordination/locks/test_generators.py",
        "tests/integration/coordination/locks/test_rejected_uses.py",
        "tests/integration/coordination/locks/test_tokens.py",
        "tests/integration/coordination/queues/test_delivery.py",
        "tests/integration/coordination/test_counters.py",
        "tests/integration/coordination/test_transaction_blocks.py",
        "tests/integration/coordination/test_transaction_threads.py",
        "tests/integration/manual/test_tutorial.py::test_tutorial_tests_pass_without_a_cluster",
        "tests/unit/client",
        "tests/unit/proto",
    ),
    "oldest": (
        "tests/integration/cli/test_cli.py",
        "tests/integration/client/test_client.py",
        "tests/integration/cluster/test_compilation.py",
    ),
}
"""The paths that run once more: without their slow tests in ``make test``, on the newest Python,
and with the oldest dependencies.
"""

ROTATION_SHARES = 32
"""If the variable ROTATION_COMMIT is a commit hash, it selects one share of the rotated cases."""


def is_slow(item: pytest.Item) -> bool:
    """Return whether a test is marked ``slow``, is a long simulation, or starts processes."""
    if item.get_closest_marker("slow"):
        return True
    if item.get_closest_marker("essential"):
        return False
    if item.nodeid.startswith("tests/integration/"):
        return "shared_cluster" not in getattr(item, "fixturenames", ())
    return item.nodeid.startswith(SLOW_PATHS)


def is_quick(item: pytest.Item) -> bool:
    return item.nodeid.startswith(SAMPLES["quick"]) and not is_slow(item)


def tier_of(item: pytest.Item) -> str:
    if item.get_closest_marker("interpreted"):
        return "medium"
    if item.nodeid.startswith(CORE_PATHS):
        return "core"
    if not is_slow(item):
        return "medium"
    if item.nodeid.startswith(SCENARIO_PATH):
        return "scenarios"
    if item.nodeid.startswith("tests/simulator/"):
        return "mutants"
    return "floods" if item.nodeid.startswith(FLOOD_PATH) else "clusters"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=[*TIERS, *SAMPLES], help="see tests/tiers.py")


def pytest_configure(config: pytest.Config) -> None:
    paths = (TIERS | SAMPLES).get(config.getoption("tier"))
    if paths and config.args_source is not config.ArgsSource.ARGS:
        config.args = list(paths)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of the chosen tier, and of these only a share of the rotated cases."""
    tier = config.getoption("tier")
    omitted = set()
    if tier in TIERS:
        omitted = {item for item in items if tier_of(item) != tier}
    if tier == "medium":
        omitted.update(filter(is_quick, items))  # `make test` runs these in the same way
    elif tier == "quick":
        omitted = set(filter(is_slow, items))
    if commit := os.environ.get("ROTATION_COMMIT"):
        rotated = [item for item in _rotated(items) if item not in omitted]
        del rotated[int(commit, 16) % ROTATION_SHARES :: ROTATION_SHARES]
        omitted.update(rotated)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]


def _rotated(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases that are marked ``rotated``, except the first ``after`` of each test."""
    cases = Counter[str]()
    for item in items:
        if marker := item.get_closest_marker("rotated"):
            test = item.nodeid.partition("[")[0]
            cases[test] += 1
            if cases[test] > marker.kwargs.get("after", 0):
                yield item
