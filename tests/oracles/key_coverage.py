"""Find the plan keys that generated plans lack: `python -m tests.oracles.key_coverage`.

The command prints a new value for `COVERING_SEEDS`.
"""

import argparse
import sys

from rehearsal.simulator.cli.plan_json_schema import json_schema
from rehearsal.simulator.key_aliases import canonical_key
from tests.oracles.plan_generator import generate_plan

NUM_SEARCHED_SEEDS = 1200


def list_schema_keys():
    """Return every dotted key that holds a value, also within arrays of tables."""
    schema = json_schema()

    def walk(node):
        if "$ref" in node:
            yield from walk(schema["$defs"][node["$ref"].rpartition("/")[2]])
        for option in (*node.get("anyOf", ()), *node.get("allOf", ()), node.get("items")):
            if option:
                yield from walk(option)
        for name, child in node.get("properties", {}).items():
            yield from [f"{name}.{key}" for key in walk(child)] or [name]

    # Generated plans are files, and no file holds the function that takes these arguments.
    # Laws change their `cluster.nodes`, so `test_parallelism_laws.py` restates them with `gpus`.
    # For the same reason, `mixed_laws.py` restates them with groups.
    # Bounds need a model's dimensions, so `test_model_size_law.py` restates scaled models.
    keys = {key for key in map(canonical_key, walk(schema)) if not key.startswith("cluster.groups")}
    return keys - {"synchronization.arguments", "cluster.gpus", "model.parameters"}


def list_plan_keys(plan):
    """Return the dotted keys that a generated plan sets, also within arrays of tables."""
    keys = set(plan)
    for key, value in plan.items():
        if isinstance(value, list):
            keys |= {
                f"{key}.{name}" for table in value if isinstance(table, dict) for name in table
            }
    return set(map(canonical_key, keys))


def find_undrawn_keys(seeds):
    """Return the keys that no plan of the seeds has; stop drawing once there are none."""
    missing = list_schema_keys()
    for seed in seeds:
        missing -= list_plan_keys(generate_plan(seed)[0])
        if not missing:
            break
    return missing


def choose_covering_seeds(keys_by_seed):
    """Choose greedily a few seeds whose plans have the keys of all."""
    missing, seeds = set().union(*keys_by_seed.values()), []
    while missing:
        seeds.append(max(keys_by_seed, key=lambda seed: len(keys_by_seed[seed] & missing)))
        missing -= keys_by_seed[seeds[-1]]
    return sorted(seeds)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    drawn = {seed: list_plan_keys(generate_plan(seed)[0]) for seed in range(NUM_SEARCHED_SEEDS)}
    sys.stdout.write(f"{choose_covering_seeds(drawn)}\n")
