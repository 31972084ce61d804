"""A kvorum node. Start with docs/develop/architecture.md or ``multigroup/replica_manager.py``."""
