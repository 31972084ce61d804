"""Continuous backup. An archive's objects are never modified. See "Archives" in
docs/reference/storage.md, and `kvorum_proto/archive.proto` for the fields of a segment's header.

Times increase within a run of segments, but an archive may store the same time in two runs.

A cluster that returns to a disk snapshot keeps its id, but reuses revisions for different changes.
"""
