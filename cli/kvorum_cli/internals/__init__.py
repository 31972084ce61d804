"""The CLI's access to the SDK's private modules. Only `archiver` imports them directly.

The modules are split by their import time. This one serves ``--help``, ``keys`` serves the key
commands, ``features`` and ``spanning`` the other commands, and ``archive`` those that use an
archive.
"""

from kvorum._options import DEFAULT_ENDPOINTS, Balancing, Transport
from kvorum._version import __version__

__all__ = ["DEFAULT_ENDPOINTS", "Balancing", "Transport", "__version__"]
