"""A local cluster of node processes: its directory, certificates and supervisor.

``machine`` has the checks of this machine for ``kvorum doctor``.
"""
