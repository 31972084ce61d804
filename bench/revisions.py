"""Compare this revision of kvorum with another one, each with its own server and client library."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench import ratios
from bench.load import Job
from bench.systems import KvorumSystem, Testbed
from bench.throughput import Settings
from tests.kit.cluster import Cluster


async def measure(
    directory: Path, baseline: Path, settings: Settings, log: Callable[[str], None]
) -> list[ratios.Comparison]:
    """Benchmark the current kvorum code against the version in the directory `baseline`."""
    compiled = any(baseline.glob("kvorum_server/*/*.so"))
    log(f"baseline: {baseline}, {'compiled' if compiled else 'interpreted'}")
    # The load generator is part of kvorum_cli, and must be the current one for both revisions.
    packages = directory / "packages"
    packages.mkdir()
    for entry in baseline.iterdir():
        if entry.name != "kvorum_cli":
            (packages / entry.name).symlink_to(entry)
    systems = []
    for name, modules in (("current", None), ("baseline", packages)):
        (directory / name).mkdir()
        systems.append(KvorumSystem(Cluster(directory / name), modules))
    comparisons = []
    async with Testbed(systems) as testbed:
        for client in testbed.clients:
            await client.run(Job(operation="fill", keys=settings.keys))
        for operation in settings.operations:
            for in_flight in settings.in_flight:
                run, run_baseline = (
                    partial(client.run, settings.job(operation, in_flight, client.system.processes))
                    for client in testbed.clients
                )
                name = f"{operation}, {in_flight} in flight"
                result = await ratios.compare(name, run, "baseline", run_baseline, settings.rounds)
                log(ratios.row(result))
                comparisons.append(result)
    return comparisons
