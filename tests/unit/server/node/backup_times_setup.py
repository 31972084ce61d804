"""A node whose catalog stores the times of backups."""

from dataclasses import replace

from kvorum_proto.levels import BACKUP_TIMES_LEVEL
from kvorum_server.events import Bootstrapped
from kvorum_server.multigroup.membership import REPORT_TICKS
from kvorum_server.placement.catalog import CatalogMachine
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    Machine,
    bootstrap_record,
)

NOW = 1_000_000_000.0
YEAR = 365 * 86_400


def node_at(level: int = BACKUP_TIMES_LEVEL) -> Machine:
    """Return a cluster of one node that has the feature level `level`."""
    machine = Machine(11, replace(CONFIG, initial_level=level))
    bootstrap = bootstrap_record([machine.identity])
    bootstrap.level = level
    machine.turn(Bootstrapped(bootstrap))
    machine.tick(CONFIG.election_ticks_max + 3 * REPORT_TICKS)
    assert catalog_of(machine).level == level
    return machine


def catalog_of(machine: Machine) -> CatalogMachine:
    catalog = machine.manager.directory.catalog
    assert catalog is not None
    return catalog
