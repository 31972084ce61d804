"""``kvorum mirror``: copy keys from one etcd or kvorum cluster to another, then keep copying every
later change.
"""
