"""Consistent reads of a range, in the present or the past, across partitions."""
