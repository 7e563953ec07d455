"""Count the work of the README's commands and of a sweep of each scheme, and store the counts.

`make regenerate` leaves them alone, so that more work never passes as one of many changed files.
"""

import json
import sys
from argparse import ArgumentParser

from tests.work.commands import COMMANDS, COUNTS_FILE, STORE_COMMAND, compare_counts, load_counts
from tests.work.counting import count_work, sum_by_counter


def store_counts(counts, *, allows_more):
    """Print what changed and write the file. Exit instead if work grew without permission."""
    stored, has_risen = load_counts(), False
    for command in (command for command in counts if command in stored):
        risen, fallen = compare_counts(stored[command], counts[command])
        has_risen |= bool(risen)
        if risen or fallen:
            sys.stdout.write("\n  ".join([command, *risen, *fallen]) + "\n")
    if has_risen and not allows_more:
        sys.exit("Nothing was stored. If the answers need more work, add --allow-more and say why.")
    tables = (
        "".join(
            [
                f"\n[{json.dumps(command)}]\n",
                *(f'"{name}" = {count}\n' for name, count in totals.items()),
            ]
        )
        for command, totals in counts.items()
    )
    COUNTS_FILE.write_text(f"# Written by `{STORE_COMMAND}`.\n{''.join(tables)}", "utf-8")


if __name__ == "__main__":
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--allow-more", action="store_true", help="also store counts that rose")
    allows_more = parser.parse_args().allow_more
    totals = {command: sum_by_counter(work) for command, work in count_work(COMMANDS).items()}
    store_counts(totals, allows_more=allows_more)
