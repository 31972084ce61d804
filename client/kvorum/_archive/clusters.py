"""Choose among the clusters of an archive. Each restore adds one."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from kvorum._archive.errors import InvalidArchive
from kvorum._archive.lookup import Index, archived_clusters, open_archives, split_run, time_text
from kvorum._archive.objects import Archive, revision_max
from kvorum._archive.store import Damaged, StoreFailed
from kvorum_proto.archive_pb2 import SegmentHeader
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX

RESTORED_REVISION_MIN = 10**9
"""By default, a restore or a recovery of any release starts above this revision."""


@dataclass(frozen=True, slots=True)
class ArchivedCluster:
    """A cluster's folder. The period from `start_us` to `end_us` includes its gaps."""

    index: Index
    oldest: SegmentHeader
    start_us: int
    end_us: int

    @classmethod
    def read(cls, index: Index) -> ArchivedCluster:
        runs = [
            ((index.archive.first_readable(numbers) or index.archive.segment(last.number)), last)
            for last, numbers in index.runs()
        ]
        return cls(
            index,
            runs[0][0].header,
            min(first.header.since_us for first, _ in runs),
            max(last.time_us for _, last in runs),
        )

    @property
    def location(self) -> str:
        return self.index.archive.location

    def succeeds(self, other: ArchivedCluster) -> bool:
        """Return whether this cluster was restored after `other`, and did not start empty.

        An archive does not record the origin of a cluster, but a restore raises all revisions.
        """
        first = min(bounds.through for bounds in self.oldest.groups)
        return first > max(revision_max(other.index.newest), RESTORED_REVISION_MIN)

    def replaces(self, other: ArchivedCluster) -> bool:
        """Like `succeeds`, but False for a copy that has run beside `other`."""
        return self.succeeds(other) and self.start_us > other.end_us

    def __str__(self) -> str:
        return f"{self.location} ({time_text(self.start_us)} to {time_text(self.end_us)})"


def read_clusters(archives: Sequence[Archive]) -> tuple[list[ArchivedCluster], list[str]]:
    """Return the readable clusters, oldest first, and the locations of the others."""
    clusters = []
    damaged = []
    for archive in archives:
        # A folder without segments remains if the archiver is killed during its first save.
        if numbers := archive.numbers():
            try:
                clusters.append(ArchivedCluster.read(Index(archive, numbers)))
            except Damaged:
                damaged.append(archive.location)
    return sorted(clusters, key=lambda cluster: cluster.start_us), damaged


def other_clusters(archive: Archive) -> tuple[list[ArchivedCluster], list[str]]:
    """Like `read_clusters`, for the folders beside `archive`."""
    store = archive.store
    try:
        names = sorted(set(archived_clusters(store, store.names(""))) - {archive.cluster})
        return read_clusters([Archive(store, name) for name in names])
    except StoreFailed:  # the permissions may cover only the folder of `archive`
        return [], [store.location]


def locate(location: str, time_us: int | None) -> tuple[Index, SegmentHeader]:
    """Return the segment for `time_us`, or the latest, in the only cluster that can have it."""
    if time_us is None:
        index = _latest(location)
        return index, index.latest()
    folder, run = split_run(location)
    archives = open_archives(folder)
    if len(archives) == 1:
        index = Index(archives[0])
    else:
        (cluster,) = _during(folder, _all_readable(folder, archives), time_us, time_us)
        index = cluster.index
    return index, index.at(time_us, run)


def search_order(
    location: str, since_us: int | None, until_us: int | None, *, has_revision: bool
) -> list[Index]:
    """Return the clusters that may have changes of a period, newest first.

    `has_revision` is whether the caller also limits the changes by a revision.
    """
    archives = open_archives(location)
    if len(archives) == 1:
        return [Index(archives[0])]
    clusters = _all_readable(location, archives)
    chosen = _during(location, clusters, since_us, until_us)
    # The time of a change may be slightly outside the period of its cluster.
    chosen += [
        cluster
        for cluster in clusters
        if _intersects(cluster, since_us, until_us, CLOCK_SKEW_US_MAX)
        and all(cluster.replaces(other) or other.replaces(cluster) for other in chosen)
    ]
    chosen.sort(key=lambda cluster: cluster.start_us)
    if has_revision and not all(later.succeeds(earlier) for earlier, later in pairwise(chosen)):
        raise _several(location, " whose revisions are unrelated", chosen)
    return [cluster.index for cluster in reversed(chosen)]


def _latest(location: str) -> Index:
    archives = open_archives(location)
    if len(archives) == 1:
        return Index(archives[0])
    *earlier, last = clusters = _all_readable(location, archives)
    # The newest cluster may be a copy for tests, or one that started empty after the disks were
    # lost.
    is_alone = all(last.start_us > cluster.end_us for cluster in earlier)
    if earlier and not (is_alone and last.succeeds(earlier[-1])):
        raise _several(
            location, ", and the newest has not replaced the others by a restore", clusters
        )
    return last.index


def _all_readable(location: str, archives: Sequence[Archive]) -> list[ArchivedCluster]:
    clusters, damaged = read_clusters(archives)
    if damaged:
        choices = [*clusters, *(f"{folder} (damaged)" for folder in damaged)]
        raise _several(location, ", and the period of a damaged one is unknown", choices)
    if not clusters:
        raise Damaged(f"{location} has no segments")
    return clusters


def _during(
    location: str, clusters: list[ArchivedCluster], since_us: int | None, until_us: int | None
) -> list[ArchivedCluster]:
    """Return the clusters of a period. Raise `InvalidArchive` if two of them overlap in it.

    A gap counts as a part of its cluster, so that a copy for tests does not silently fill it.
    """
    found = [cluster for cluster in clusters if _intersects(cluster, since_us, until_us)]
    if any(later.start_us <= earlier.end_us for earlier, later in pairwise(found)):
        raise _several(location, " for that time", found)
    for cluster in clusters:
        # The expired segments of an unrelated cluster may have had the period too.
        earlier = [one for one in found if one.start_us < cluster.start_us]
        if cluster.oldest.number > 1 and not all(map(cluster.succeeds, earlier)):
            raise _several(location, " that may have run at that time", [*earlier, cluster])
    if found:
        return found
    # The nearest cluster reports where the archive starts or ends.
    ended = [cluster for cluster in clusters if since_us and cluster.end_us < since_us]
    return [max(ended, key=lambda cluster: cluster.end_us, default=clusters[0])]


def _intersects(
    cluster: ArchivedCluster, since_us: int | None, until_us: int | None, margin_us: int = 0
) -> bool:
    return (since_us is None or since_us <= cluster.end_us + margin_us) and (
        until_us is None or cluster.start_us - margin_us <= until_us
    )


def _several(location: str, reason: str, choices: Sequence[object]) -> InvalidArchive:
    return InvalidArchive(
        f"{location} holds several clusters{reason}; give {' or '.join(map(str, choices))}"
    )
