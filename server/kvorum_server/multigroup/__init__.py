"""All replicas of one node as one synchronous object without I/O: events in, effects out."""
