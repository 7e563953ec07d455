"""Run programs with `--help`, and print the exit code and output of each as JSON.

They share this process, so that torch and transformers are imported once.
"""

import io
import json
import runpy
import sys
import traceback
from contextlib import redirect_stderr, redirect_stdout

from tests.programs.command_line import build_parser


def ask_for_help(path):
    """Return a program's exit code and output. The code is None if it does not exit by itself."""
    sys.argv = [path, "--help"]
    output = io.StringIO()
    exit_code = None
    with redirect_stdout(output), redirect_stderr(output):
        try:
            runpy.run_path(path, run_name="__main__")
        except SystemExit as end:
            exit_code = end.code or 0
        except Exception:  # noqa: BLE001 - the other programs must still be asked
            traceback.print_exc()
    return exit_code, output.getvalue()


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument("paths", metavar="FILE", nargs="+")
    answers = {path: ask_for_help(path) for path in parser.parse_args().paths}
    json.dump(answers, sys.stdout)
