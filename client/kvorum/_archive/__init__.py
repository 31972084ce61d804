"""Continuous backup. An *archive* holds full backups (*bases*) and a chain of numbered *segments*
with the changes. Objects are never modified. See "Archives" in docs/reference/storage.md.
"""
