"""Count the work of the README's commands and of typical sweeps, and store the counts.

`make regenerate` leaves them alone, so that more work never passes as one of many changed files.
"""

import json
import sys
from argparse import ArgumentParser

from tests.work.commands import (
    COMMANDS,
    COUNTS_FILE,
    PYTHON_VERSION,
    STORE_COMMAND,
    compare_counts,
    load_counts,
)
from tests.work.counting import count_work


def store_counts(counts, *, allows_more):
    """Print what changed and write the file. Exit instead if work grew without permission."""
    stored_python, stored = load_counts()
    if stored_python != PYTHON_VERSION and not allows_more:
        sys.exit(f"Nothing was stored. Use Python {stored_python}, or add --allow-more.")
    has_risen = False
    lines = [f"# Written by `{STORE_COMMAND}`.", f'python = "{PYTHON_VERSION}"']
    for command, counted in counts.items():
        old_counts = stored.get(command, counted)
        risen, fallen = compare_counts(old_counts, counted, stored_python)
        if risen:
            has_risen = True
        if risen or fallen:
            sys.stdout.write("\n  ".join([command, *risen, *fallen]) + "\n")
        lines += ["", f"[{json.dumps(command)}]"]
        for name, count in counted.items():
            # Small rises must add up, instead of each becoming the next baseline.
            baseline = count if allows_more else min(count, old_counts.get(name, count))
            lines.append(f'"{name}" = {baseline:_}')
    if has_risen and not allows_more:
        sys.exit("Nothing was stored. If the answers need more work, add --allow-more and say why.")
    COUNTS_FILE.write_text("\n".join(lines) + "\n", "utf-8")


if __name__ == "__main__":
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--allow-more", action="store_true", help="also store counts that rose")
    allows_more = parser.parse_args().allow_more
    store_counts(count_work(COMMANDS), allows_more=allows_more)
