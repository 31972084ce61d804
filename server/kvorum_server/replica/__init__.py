"""One replica of a group: client requests, applying entries, snapshots and state checks."""
