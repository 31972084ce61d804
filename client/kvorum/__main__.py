"""Run the command-line tool as ``python -m kvorum``."""

from kvorum_cli.main import main

if __name__ == "__main__":
    main()
