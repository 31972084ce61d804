"""The history of keys, and reverts to a state from the history, a backup or an archive."""
