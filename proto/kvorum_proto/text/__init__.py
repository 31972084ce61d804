"""Parsing the text that users enter, and showing it safely."""
