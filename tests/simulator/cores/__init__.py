"""Fast random histories of consensus cores, without a replica manager, I/O or clients."""
