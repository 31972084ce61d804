"""Continuous backup. An *archive* holds full backups (*bases*) and a chain of numbered *segments*
with the changes. Objects are never modified. See "Archives" in docs/reference/storage.md, and
`kvorum_proto/archive.proto` for the fields of a segment's header.

A *gap* is a period that the archive cannot restore. A *run* is a sequence of segments in which no
clock was set back, so that their times increase. An archive may store the same time in two runs.

A cluster *returns to a disk snapshot* when its nodes' disks are reset to an earlier copy. It then
keeps its id, but reuses revisions for different changes.
"""
