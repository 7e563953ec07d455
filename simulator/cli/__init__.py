"""The command line: `simulate PLAN.toml` and its subcommands.

Results go to stdout and diagnostics to stderr. Exit codes: 0 success; 1 internal error; 2 invalid
usage or plan; 3 infeasible; 4 expectation failed; 5 missing optional dependency; 130 interrupted;
143 SIGTERM; 129 SIGHUP.

Every command imports its dependencies when it runs, so that `--help` stays fast.

Start with `program.py`, the entry point, and `commands.py`, which lists the subcommands. Most of
those have a module of their name; `predict.py` is the default. `options.py` and `command_io.py`
hold what they share.
"""

import sys
from collections.abc import Sequence
from typing import NoReturn

EXIT_INTERRUPTED = 130  # 128 + SIGINT, as shells report it


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line and exit, handling Ctrl-C even during the first imports."""
    try:
        from rehearsal.simulator.cli.program import run_program  # noqa: PLC0415 - Ctrl-C can interrupt it
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        sys.exit(EXIT_INTERRUPTED)
    run_program(sys.argv[1:] if arguments is None else arguments)
