"""One replica of a group: its consensus core, state machine and pending client requests."""
