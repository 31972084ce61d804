"""The dashboard: its pages, and the JSON API that provides their data."""
