"""The clusters on which programs and scripts run."""

from contextlib import ExitStack
from dataclasses import dataclass

from kvorum import Client
from kvorum.testing import Cluster
from tests.lock_model.harness import PATIENCE, revoke

PARTITIONS = (2, 2, 2, 2, 2, 1, 1)
"""By seed. The length is prime, so that each kind of lock and client meets each count."""


@dataclass(frozen=True)
class Site:
    """The cluster of one seed. `operator` is a client of it, and `foreign` of another cluster."""

    cluster: Cluster
    operator: Client
    foreign: Client
    patience: float


class Clusters(ExitStack):
    """A cluster for each number of partitions."""

    def __init__(self, patience=PATIENCE):
        super().__init__()
        self._patience = patience

    def __enter__(self):
        with ExitStack() as stack:
            clusters = [stack.enter_context(Cluster(1, partitions=count)) for count in (1, 2)]
            one, two = (stack.enter_context(each.client(timeout=PATIENCE)) for each in clusters)
            self.push(stack.pop_all())
        self._sites = {
            1: Site(clusters[0], one, two, self._patience),
            2: Site(clusters[1], two, one, self._patience),
        }
        return self

    def check(self, kind, seed):
        """Run the `Program` or `Script` of `seed`."""
        site = self._sites[PARTITIONS[seed % len(PARTITIONS)]]
        revoke(site.operator, [lease.id for lease in site.operator.leases()])
        kind(site, seed).check()
