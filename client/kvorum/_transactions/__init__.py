"""Transactions, which the client coordinates, and the pause of all writes for a backup."""
