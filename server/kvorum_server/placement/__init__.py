"""The catalog's state machine, and the choice of the nodes that hold each partition."""
