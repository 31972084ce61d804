"""Passwords, and the user name that a client claims."""
