"""Keeps doctest from importing the shop, which needs Django and a cluster."""

collect_ignore = ["shop.py"]
