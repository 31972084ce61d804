"""Output formatting: lines, tables and diagrams."""
