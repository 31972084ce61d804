"""A node whose catalog stores the times of backups."""

from kvorum_server.multigroup.membership import REPORT_TICKS
from kvorum_server.placement.catalog import CatalogMachine
from tests.unit.server.multigroup.manager_setup import Machine, alone

NOW = 1_000_000_000.0
YEAR = 365 * 86_400


def settled_node() -> Machine:
    """Return a cluster of one node that has sent its first reports to the catalog."""
    machine = alone()
    machine.tick(3 * REPORT_TICKS)
    return machine


def catalog_of(machine: Machine) -> CatalogMachine:
    catalog = machine.manager.directory.catalog
    assert catalog is not None
    return catalog
