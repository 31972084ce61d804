"""The process: its clock, its threads and its installed packages."""
