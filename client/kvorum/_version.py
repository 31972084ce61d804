"""The single source of the version number."""

__version__ = "0.6.0"
