"""The subcommands, with one module per topic."""
