"""Describe the shard whose turn it is, name its make targets, or advance to the next."""

import sys
from argparse import ArgumentParser

import pytest

from tests.tiers.assignment import Tiers
from tests.tiers.costs import load_costs, sum_costs
from tests.tiers.rotation import SHARD_FILE, find_base, find_touched_functions, get_shard_number
from tests.tiers.selection import get_usual_releases

TARGET_BY_RELEASES = {"pinned": "test-pinned", "newest": "test-cuda", "oldest": "test-oldest"}


def list_targets(shard, touched_functions):
    """Return the make targets that run a shard and the touched tests."""
    needed = {shard.releases, *map(get_usual_releases, touched_functions)}
    return [target for releases, target in TARGET_BY_RELEASES.items() if releases in needed]


def describe_rotation(tiers, number):
    shard = tiers.shards[number - 1]
    others = [other.cases for other in tiers.shards if other is not shard]
    minutes = sum(sum_costs(cases, tiers.costs) for cases in others) / 60
    if base := find_base():
        touched = f"Test functions touched since {base}: {len(find_touched_functions())}."
    else:
        touched = "Left out the touched tests, because this clone lacks the history."
    return (
        f"This is shard {number} of {len(tiers.shards)}, on the {shard.releases} releases.\n"
        f"{touched}\n"
        f"Left out the other shards: {sum(map(len, others)):,} cases, {minutes:.0f} CPU minutes.\n"
        "Begin each change with `make next-shard`, so that they get their turn."
    )


def main():
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["describe", "targets", "advance"])
    action = parser.parse_args().action
    tiers = Tiers(load_costs())
    try:
        number = get_shard_number(len(tiers.shards))
    except pytest.UsageError as error:
        parser.exit(2, f"{error}\n")
    if action == "advance":
        SHARD_FILE.write_text(f"{number % len(tiers.shards) + 1}\n", "utf-8")
    elif action == "targets":
        targets = list_targets(tiers.shards[number - 1], find_touched_functions())
        sys.stdout.write(" ".join(targets) + "\n")
    else:
        sys.stdout.write(describe_rotation(tiers, number) + "\n")


if __name__ == "__main__":
    main()
