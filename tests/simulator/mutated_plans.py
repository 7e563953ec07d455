"""Plans as people change them: some values of a shipped plan are others.

`python -m tests.simulator.mutated_plans FIRST COUNT` tries so many from a seed on, and
prints each whose answer is neither a prediction nor one of the product's own errors, or
cannot be and has no note.
"""

import sys
import tomllib
import traceback
from copy import deepcopy
from functools import cache
from itertools import pairwise
from pathlib import Path
from random import Random

from rehearsal.simulator.api import simulate
from rehearsal.simulator.cli.schema import json_schema
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting.collective import collective_report
from rehearsal.simulator.output.reporting.notes import plan_notes
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.output.reporting.similarity_search import search_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.prediction.similarity_search.result import predict_search

PLANS = Path(__file__).parents[2] / "plans"
# Those that are predicted in a moment, of each kind.
NAMES = (
    *("all-reduce-8-a100", "alexnet-k20", "mlp-1gpu-small", "resnet50-16gpu-ethernet"),
    *("gpt-1.3b-leaf-spine", "llama3-8b-8gpu", "mixtral-8x7b-64gpu", "gpt-small-2cpu"),
    *("hogwild-rcv1-10threads", "easgd-facebook-128gpu", "coates-11b-64gpu"),
    "deep1b-4-titan-x",
)
NUMBERS = (0, 1, 2, 3, 4, 6, 7, 8, 16, 64, 100, 1000, 0.5, 0.01, -1, 2.5, 10**6, 2**24)
AMOUNTS = ("0", "1", "3", "0.5", "25", "400", "1e6", "1e12")


@cache
def keys():
    """What each key of a plan takes, by table and key, as the schema says it."""
    schema = json_schema()
    found = {}

    def walk(node, path):
        if "$ref" in node:
            node = schema["$defs"][node["$ref"].rpartition("/")[2]]
        for part in (*node.get("anyOf", ()), *node.get("allOf", ())):
            walk(part, path)
        if "array" in node.get("type", ()) and "$ref" in node.get("items", {}):
            walk(node["items"], (*path, 0))
        for name, inner in node.get("properties", {}).items():
            if inner.get("description", "").startswith("Alias of"):
                continue
            found.setdefault((*path, name), []).append(inner)
            walk(inner, (*path, name))

    walk(schema, ())
    return {path: options for path, options in found.items() if len(path) > 1}


def value_for(rng, options, before):
    """A value that a key could be given, by somebody who knows its kind."""
    if isinstance(before, int | float) and rng.random() < 0.5:
        return type(before)(before * rng.choice((2, 3, 8, 1000, 0.5, 0.1)))
    node = rng.choice(options)
    if "anyOf" in node:
        node = rng.choice(node["anyOf"])
    if "enum" in node:
        return rng.choice(node["enum"])
    if "const" in node:
        return node["const"]
    if node.get("type") == "boolean":
        return rng.random() < 0.5
    if node.get("type") == "string" and "pattern" in node:
        example = str(rng.choice(node.get("examples", ["1 s"])))
        return f"{rng.choice(AMOUNTS)} {example.rsplit(maxsplit=1)[-1]}"
    if node.get("type") == "string":
        return rng.choice(node.get("examples", ["x"]))
    if node.get("type") == "array":
        return [rng.choice(NUMBERS[:10]) for _ in range(rng.randint(0, 4))]
    return rng.choice(NUMBERS)


@cache
def base(name):
    """Tables of a shipped plan."""
    return tomllib.loads((PLANS / f"{name}.toml").read_text("utf-8"))


def mutated(seed):
    """Tables of one plan with a few values changed, added or taken out."""
    rng = Random(seed)
    tables = deepcopy(base(rng.choice(NAMES)))
    if "cluster" in tables and str(tables["cluster"].get("device")).endswith(".toml"):
        tables["cluster"]["device"] = str(PLANS / tables["cluster"]["device"])
    all_keys = list(keys())
    for _ in range(rng.choice((1, 1, 2, 3, 4))):
        path = rng.choice(all_keys)
        if rng.random() < 0.6:  # a table that the plan has
            path = rng.choice([key for key in all_keys if key[0] in tables] or all_keys)
        place = tables
        for part, following in pairwise(path):
            new = [{}] if following == 0 else {}
            if isinstance(part, str):
                place = place.setdefault(part, new)
            else:
                place = place[0] if place else place
            if not isinstance(place, dict | list) or (not place and part == 0):
                break
        if isinstance(place, dict):
            if path[-1] in place and rng.random() < 0.15:
                del place[path[-1]]
            else:
                old = place.get(path[-1])
                place[path[-1]] = value_for(rng, keys()[path], old)
    return tables


def fault_of(seed):
    """What is wrong with the answer to a plan; empty if nothing is."""
    tables = mutated(seed)
    try:
        if "collective" in tables:
            result = predict_collective(CollectivePlan.from_mapping(tables))
            text = collective_report(result)
            is_absurd = not 0 < result.time_s < 3e8
            is_said = "sends nothing" in text or "is implausible" in text
            return "absurd" * (is_absurd and not is_said)
        if "similarity_search" in tables:
            found = predict_search(SimilaritySearchPlan.from_mapping(tables))
            is_absurd = not 0 < found.batch_time_s < 3e8
            return "absurd" * (is_absurd and "is implausible" not in search_report(found))
        plan = with_micro_batches(Plan.from_mapping(tables))
        plan_notes(plan, "analytical")
        result = simulate(plan, engine="analytical")
        result.to_json()
        text = text_report(result)
    except RehearsalError as error:
        return "" if str(error) else "an error without a word"
    except Exception:  # noqa: BLE001 - which is what is looked for
        return traceback.format_exc(limit=-4)
    is_absurd = not 0 < result.step_time_s < 3e8 or not 0 <= result.mfu <= 1
    if is_absurd and "is implausible" not in text and "is impossible" not in text:
        return f"absurd: {result.step_time_s:.3g} s, MFU {result.mfu:.3g}"
    return ""


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    for number in range(first, first + count):
        if fault := fault_of(number):
            sys.stdout.write(f"{number} {fault}\n")
            sys.stdout.flush()
