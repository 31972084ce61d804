"""One cluster that goes through the procedures of docs/operate while an application uses it.

The test reads the commands from the manual and runs them with ``sh``. After each procedure, it
restarts every node and runs ``kvorum doctor``. A failed seed keeps its directory, where
``operator.log`` has the commands and their output.
"""
