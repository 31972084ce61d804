"""The model: every state that the cluster has had, by true time.

The states are read from the node's current rows after each turn. They do not depend on the event
history, the leader's clock or the archive.
"""

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass
from hashlib import blake2b
from itertools import pairwise

from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.wire.backup_file import ItemsBlock, LeasesBlock
from kvorum_server.cluster_limits import limits_of
from kvorum_server.kv.sessions.lease import TIMESTAMP_INTERVAL_MS
from kvorum_server.node.status import backup_header
from tests.archive_model.workload import ACCOUNTS, BALANCE
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG
from tests.simulator.world.scheduler import MILLISECOND

COMMIT_US = 30 * MILLISECOND
"""A write is dated when it is proposed or prepared, at most this long before it is applied."""
RESTART_US = (TIMESTAMP_INTERVAL_MS + QUIET_CONFIG.tick_ms) * MILLISECOND
"""After a restart, leases continue from the last log entry, which is at most this old. The leader
checks the interval only at its ticks.
"""
VALUE_BYTES_MAX = 100
TRANSFERS = "transfers"


def fingerprint(item):
    """Return the fields of `item` that a restore must preserve."""
    value = item.value
    if len(value) > VALUE_BYTES_MAX:
        value = blake2b(value, digest_size=8).digest()
    return value, item.create_revision, item.mod_revision, item.version, item.lease


def lasting_fields(header):
    """Return all fields of a backup header by name, except those that only describe the file."""
    names = set(BackupHeader.DESCRIPTOR.fields_by_name) - {"created_ms", "version"}
    # The order of these lists changes when a node reloads them.
    header.users.users.sort(key=lambda user: user.name)
    header.users.roles.sort(key=lambda role: role.name)
    header.users.revoked_certificates.sort(key=lambda certificate: certificate.serial)
    return {name: getattr(header, name) for name in names} | {"settings": dict(header.settings)}


def catalog_of(node):
    """Return the `lasting_fields` that a backup of `node` must have now."""
    header = backup_header(node.manager, "")
    header.settings.update(limits_of(node.manager.directory.catalog.config))
    return lasting_fields(header)


def lease_fields(lease):
    """Return `lease` without its remaining time, the only field that changes."""
    return lease._replace(remaining_ms=None)


def merged(partitions):
    return {key: item for items in partitions.values() for key, item in items.items()}


def split_into_parts(partitions):
    """Split the items by partition into the parts that change independently.

    The accounts are one part, although a transfer reaches their partitions at different times.
    """
    parts = {TRANSFERS: {}}
    for group, items in partitions.items():
        parts[group] = {}
        for key, item in items.items():
            parts[TRANSFERS if key.decode("latin-1") in ACCOUNTS else group][key] = item
    return parts


@dataclass(frozen=True)
class State:
    """The fingerprints of one part's keys, or the fields of the catalog, from `since_us`."""

    since_us: int
    items: dict


class History:
    """Records the states of `site`."""

    def __init__(self, site):
        self._site = site
        self._revisions = dict.fromkeys(site.groups, 0)
        self._partitions = {group: {} for group in site.groups}
        self._states = {part: [State(0, {})] for part in (TRANSFERS, *site.groups)}
        self._transfer_us = None
        """When the first partition applied the transfer that is in progress."""
        self.clock_errors = [(0, 0)]
        """Each true time at which the leader's clock was set, and its error from then."""
        self._outages = []
        self._snapshots = []
        self._renewals = defaultdict(list)
        """The true times at which each lease got its first key or was renewed."""
        self.leases = defaultdict(set)
        """The `lease_fields` of each id. A return to a disk snapshot can reuse an id."""
        self._catalog_index = 0
        self._catalogs = [State(0, {})]
        site.after_turn = self._read_node

    def _read_node(self):
        self._read_partitions()
        catalog = self._site.node.manager.directory.catalog
        if catalog and (index := catalog.status().applied_index) > self._catalog_index:
            self._catalog_index = index
            self._record_catalog(catalog_of(self._site.node))

    def _record_catalog(self, fields):
        if fields != self._catalogs[-1].items:
            self._catalogs.append(State(self._site.now_us, fields))

    def _read_partitions(self):
        manager = self._site.node.manager
        for group, known in self._revisions.items():
            replica = manager.replicas.get(group)
            if replica is None or replica.machine.unfinished:
                continue
            # A restarted node repeats earlier states while it replays its log.
            if (revision := replica.machine.status().revision) > known:
                self._revisions[group] = revision
                self._partitions[group], leases = read_partition(manager.view(group))
                for lease in leases:
                    self.leases[lease.lease].add(lease)
                self._record()
                for *_, lease in self._partitions[group].values():
                    if lease not in self._renewals:
                        self.add_renewal(lease)

    def _record(self):
        for part, items in split_into_parts(self._partitions).items():
            states, since_us = self._states[part], self._site.now_us
            if items == states[-1].items:
                continue
            if part == TRANSFERS:
                since_us = self._transfer_us = self._transfer_us or since_us
                if sum(int(item[0]) for item in items.values()) != BALANCE * len(ACCOUNTS):
                    continue
                self._transfer_us = None
            states.append(State(since_us, items))

    def set_clock(self, error_us):
        self.clock_errors.append((self._site.now_us, error_us))

    def add_outage(self, start_us):
        """Note that the node was unavailable from `start_us` until now."""
        self._outages.append((start_us, self._site.now_us))

    def has_outage(self, start_us, end_us):
        return any(start <= end_us and start_us <= end for start, end in self._outages)

    def snapshot(self):
        catalog = self._catalogs[-1].items
        return dict(self._revisions), dict(self._partitions), self._catalog_index, catalog

    def return_to(self, snapshot):
        self._revisions, self._partitions, self._catalog_index, catalog = snapshot
        self._record_catalog(catalog)
        self._record()

    def add_snapshot(self, start_us):
        """Note that the node has returned to its disk snapshot of `start_us`."""
        self._snapshots.append((start_us, self._site.now_us))

    def add_renewal(self, lease):
        self._renewals[lease].append(self._site.now_us)

    def lease_ages(self, lease, time_us):
        """Return the least and the greatest time for which `lease` has run at `time_us`.

        The time of an outage, and the time that a disk snapshot has undone, may not count.
        """
        renewals = [at for at in self._renewals[lease] if at <= time_us + COMMIT_US]
        pauses = [
            end_us - start_us + RESTART_US
            for start_us, end_us in self._outages + self._snapshots
            if end_us > renewals[0]
        ]
        certain = [at for at in renewals if at <= time_us and not self._snapshots_undoing(at)]
        # The state of a snapshot also stands for the later times that the snapshot has undone.
        latest_us = dict(self._snapshots).get(time_us, time_us)
        least_us = time_us - renewals[-1] - sum(pauses)
        greatest_us = latest_us - (certain[-1] if certain else renewals[0])
        return least_us - COMMIT_US, greatest_us + COMMIT_US

    def _snapshots_undoing(self, time_us):
        return [start_us for start_us, end_us in self._snapshots if start_us <= time_us <= end_us]

    def with_snapshots(self, instants):
        """Add the time of each disk snapshot that has undone one of `instants`."""
        return instants + [one for at in instants for one in self._snapshots_undoing(at)]

    def current(self):
        return merged(self._partitions)

    def states_at(self, part, time_us):
        """Return the states of `part` that are correct at the true time `time_us`."""
        end_us = time_us + COMMIT_US
        for start_us, restart_us in self._outages:
            if time_us - COMMIT_US <= start_us <= end_us or start_us <= time_us <= restart_us:
                end_us = restart_us + COMMIT_US
        states = self._states[part]
        first = bisect_right(states, time_us, key=lambda one: one.since_us) - 1
        return [one.items for one in states[first:] if one.since_us <= end_us]

    def catalogs_between(self, start_us, end_us):
        first = bisect_right(self._catalogs, max(0, start_us), key=lambda one: one.since_us) - 1
        return [one.items for one in self._catalogs[first:] if one.since_us <= end_us]

    def change_times(self):
        return sorted(one.since_us for states in self._states.values() for one in states[1:])

    def times_near_clock_errors(self):
        """Return times that a wrong clock has skipped or repeated, or given to a change."""
        times = []
        for (_, before_us), (set_us, error_us) in pairwise(self.clock_errors):
            times.append(set_us + (error_us + before_us) // 2)
        for changed_us in self.change_times():
            # The model is strict only about a time at which the clock was correct.
            near_us = changed_us + self.clock_error_at(changed_us) * 9 // 10
            if near_us != changed_us and not self.clock_error_at(max(0, near_us)):
                times.append(near_us)
        return times

    def clock_error_at(self, time_us):
        position = bisect_right(self.clock_errors, time_us, key=lambda one: one[0]) - 1
        return self.clock_errors[position][1]

    def instants_showing(self, shown_us):
        """Return the true times at which the leader's clock showed or skipped `shown_us`."""
        instants = []
        before_us = 0
        for set_us, error_us in self.clock_errors:
            if self.clock_error_at(max(0, shown_us - error_us)) == error_us:
                instants.append(shown_us - error_us)
            if set_us + before_us <= shown_us <= set_us + error_us:
                instants.append(set_us)
            before_us = error_us
        return instants


def read_partition(view):
    """Return the fingerprints by key and the `lease_fields` of all leases, and close `view`."""
    try:
        records = list(view.items())
        leases = list(view.leases(with_owners=True))
    finally:
        view.close()
    block = ItemsBlock("a partition", 0, len(records), b"".join(records))
    items = {item.key: fingerprint(item) for item in block.items()}
    if not leases:
        return items, []
    return items, LeasesBlock("a partition", 0, len(leases), b"".join(leases)).leases()
