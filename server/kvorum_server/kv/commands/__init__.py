"""The validation and execution of commands within one partition."""
