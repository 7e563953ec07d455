"""Run the `simulate` command line as `python -m rehearsal`."""

from rehearsal.simulator.cli import main

if __name__ == "__main__":
    main()
