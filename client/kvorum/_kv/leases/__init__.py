"""Leases that the client renews, and the notification of their loss."""
