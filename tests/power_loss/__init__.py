"""Power losses and disk errors on real processes with real RocksDB.

A scenario runs once while ``disk.c`` records a *trace* of its file operations. An *image* is what
the disk may hold if the power fails at one point of that trace. New nodes start on each image.
"""
