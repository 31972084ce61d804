"""A partition's part in transactions across partitions."""
