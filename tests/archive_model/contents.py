"""Read a restored backup file."""

from kvorum_proto.backup_pb2 import BackupGroup
from kvorum_proto.wire.backup_file import BackupReader, ItemsBlock
from tests.archive_model.history import fingerprint, lasting_fields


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


def header_of(file):
    """Return the lasting fields of a backup's header, and rewind the file."""
    file.seek(0)
    header = BackupReader(file, "the restore").header
    file.seek(0)
    return lasting_fields(header)
