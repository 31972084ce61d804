"""Read what an archive has after a restored state: in its cluster, and in that one's successors."""

from dataclasses import dataclass

from kvorum._archive.clusters import ArchivedCluster, other_clusters
from kvorum._archive.lookup import Index, time_text
from kvorum._archive.objects import revision_max
from kvorum_proto.backup_pb2 import BackupUsers


@dataclass(frozen=True, slots=True)
class Sequel:
    source: ArchivedCluster
    successors: list[ArchivedCluster]
    last_revision: int
    """The highest revision of all readable clusters, including unrelated ones."""
    damaged: list[str]
    """The folders that cannot be read, which may hold successors."""

    @classmethod
    def read(cls, index: Index) -> Sequel:
        source = ArchivedCluster.read(index)
        others, damaged = other_clusters(index.archive)
        return cls(
            source,
            [cluster for cluster in others if cluster.succeeds(source)],
            max(revision_max(cluster.index.newest) for cluster in (source, *others)),
            damaged,
        )

    def latest_users(self) -> dict[str, BackupUsers]:
        """Return the last readable users of each cluster that no other has replaced, by location.

        Raise `ArchiveError` if one has none.
        """
        return {
            cluster.location: cluster.index.archive.catalog(cluster.index.newest).users
            for cluster in self._unreplaced()
        }

    def unreadable_parts(self) -> list[str]:
        """Describe the damage that may hide later users than those of `latest_users`."""
        return [f"{location} is unreadable" for location in self.damaged] + [
            f"{cluster.location} is damaged after {time_text(cluster.index.newest.time_us)}"
            for cluster in self._unreplaced()
            if cluster.index.newest.number < cluster.index.numbers[-1]
        ]

    def _unreplaced(self) -> list[ArchivedCluster]:
        clusters = [self.source, *self.successors]
        return [one for one in clusters if not any(other.replaces(one) for other in clusters)]
