"""Free-form scripts of lock calls, whose results must equal those of earlier releases.

All modules except `releases` also run with the released clients, so they may import only names that
those have.
"""
