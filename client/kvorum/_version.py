"""The single source of the version number."""

__version__ = "0.10.0"
"""The release of the installed library. `NodeStatus.version` has that of a node."""
