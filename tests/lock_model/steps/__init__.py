"""The steps of a program. Each acts on a `Harness`, updates its model and checks the results."""
