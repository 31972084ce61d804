"""A node's options: their definitions, and how they are loaded."""
