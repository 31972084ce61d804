"""The delivery of changes to watches."""
