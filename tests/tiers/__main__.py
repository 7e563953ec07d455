"""Describe the shard whose turn it is, or name the make targets that run it."""

import os
import sys
from argparse import ArgumentParser

import pytest

from tests.tiers.assignment import Tiers
from tests.tiers.costs import load_costs, sum_costs
from tests.tiers.history import count_commits, find_base, find_touched_functions, get_shard_number

TARGET_BY_RELEASES = {"pinned": "test-pinned", "newest": "test-cuda", "oldest": "test-oldest"}


def list_targets(shard, touched_cases):
    """Return the make targets that run a shard and the touched tests."""
    needed = {shard.releases, "pinned"} if touched_cases else {shard.releases}
    return [target for releases, target in TARGET_BY_RELEASES.items() if releases in needed]


def describe_choice():
    if os.environ.get("SHARD"):
        return "The variable SHARD chose it."
    if num_commits := count_commits():
        return f"The number of commits, {num_commits}, chose it."
    return "A shallow clone or an archive has no number of commits, so it takes the first."


def describe_touched(tiers):
    base = find_base()
    if not base:
        return "Without git, no test counts as touched."
    functions = find_touched_functions()
    return (
        f"Test functions touched since {base}: {len(functions):,}. "
        f"Their cases that need not wait for a turn: {len(tiers.select_touched(functions)):,}."
    )


def describe_rotation(tiers, number):
    shard = tiers.shards[number - 1]
    others = [other.cases for other in tiers.shards if other is not shard]
    minutes = sum(sum_costs(cases, tiers.costs) for cases in others) / 60
    return (
        f"This is shard {number} of {len(tiers.shards)}, on the {shard.releases} releases. "
        f"`make test-shard SHARD={number}` repeats it.\n"
        f"{describe_choice()}\n"
        f"{describe_touched(tiers)}\n"
        f"Left out the other shards: {sum(map(len, others)):,} cases, {minutes:.0f} CPU minutes."
    )


def main():
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["describe", "targets"])
    action = parser.parse_args().action
    tiers = Tiers(load_costs())
    try:
        number = get_shard_number(len(tiers.shards))
    except pytest.UsageError as error:
        parser.exit(2, f"{error}\n")
    if action == "targets":
        touched_cases = tiers.select_touched(find_touched_functions())
        sys.stdout.write(" ".join(list_targets(tiers.shards[number - 1], touched_cases)) + "\n")
    else:
        sys.stdout.write(describe_rotation(tiers, number) + "\n")


if __name__ == "__main__":
    main()
