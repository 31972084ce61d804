"""Continuous backup. An archive's objects are never modified. See "Archives" in
docs/reference/storage.md, and `kvorum_proto/archive.proto` for the fields of a segment's header.

Neither a time nor a revision is unique in an archive. Two runs may store the same time, and a
cluster that returns to a disk snapshot keeps its id, and so continues the same archive.
"""
