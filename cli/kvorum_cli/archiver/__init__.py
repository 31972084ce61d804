"""Write a continuous backup. The SDK's `_archive` has the format, the stores and the readers."""
