"""Read a restored backup file."""

from kvorum_proto.backup_pb2 import BackupGroup
from kvorum_proto.wire.backup_file import BackupReader, ItemsBlock
from tests.archive_model.history import fingerprint


def contents_of(file):
    """Return the fingerprints by key and the leases by id of a backup, each by partition."""
    items, leases = {}, {}
    for block in BackupReader(file, "the restore").blocks():
        if isinstance(block, BackupGroup):
            group = block.group
            items[group], leases[group] = {}, {}
        elif isinstance(block, ItemsBlock):
            items[group].update((one.key, fingerprint(one)) for one in block.items())
        else:
            leases[group].update((one.lease, one) for one in block.leases())
    return items, leases
