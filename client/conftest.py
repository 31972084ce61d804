"""Excludes a module from the search for doctests, because it needs Django."""

collect_ignore = ["kvorum/testing/django.py"]
