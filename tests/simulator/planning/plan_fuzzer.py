"""A fuzzer that mutates a few values of the bundled plans.

`python -m tests.simulator.planning.plan_fuzzer FIRST COUNT` tries COUNT seeds from FIRST on. It
prints each plan that raises an unexpected exception, or that gives an implausible result without a
warning.
"""

import sys
import tomllib
import traceback
from copy import deepcopy
from functools import cache
from itertools import pairwise
from random import Random

from rehearsal.simulator.api import simulate
from rehearsal.simulator.cli.plan_json_schema import json_schema
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.output.reporting.plan_notes import list_plan_findings
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.output.reporting.similarity_search import list_similarity_search_findings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.prediction.similarity_search.search_prediction import predict_search
from tests.findings import format_collective
from tests.paths import ROOT
from tests.programs.command_line import build_parser

PLANS = ROOT / "plans"
# Plans of every kind that are quick to predict.
BASE_PLAN_NAMES = (
    *("all-reduce-8-a100", "alexnet-k20", "mlp-1gpu-small", "resnet50-16gpu-ethernet"),
    *("gpt-1.3b-leaf-spine", "llama3-8b-8gpu", "mixtral-8x7b-64gpu", "gpt-small-2cpu"),
    *("hogwild-rcv1-10threads", "easgd-facebook-128gpu", "coates-11b-64gpu"),
    "deep1b-4-titan-x",
)
SAMPLE_NUMBERS = (0, 1, 2, 3, 4, 6, 7, 8, 16, 64, 100, 1000, 0.5, 0.01, -1, 2.5, 10**6, 2**24)
SAMPLE_AMOUNTS = ("0", "1", "3", "0.5", "25", "400", "1e6", "1e12")


@cache
def schemas_by_key():
    """Return the JSON schemas of each plan key, by its path."""
    schema = json_schema()
    schemas = {}

    def walk(node, path):
        if "$ref" in node:
            node = schema["$defs"][node["$ref"].rpartition("/")[2]]
        for subschema in (*node.get("anyOf", ()), *node.get("allOf", ())):
            walk(subschema, path)
        if "array" in node.get("type", ()) and "$ref" in node.get("items", {}):
            walk(node["items"], (*path, 0))
        for name, child in node.get("properties", {}).items():
            if child.get("description", "").startswith("Alias of"):
                continue
            schemas.setdefault((*path, name), []).append(child)
            walk(child, (*path, name))

    walk(schema, ())
    return {path: key_schemas for path, key_schemas in schemas.items() if len(path) > 1}


def random_value(rng, schemas, old_value):
    """Return a random value of the right type for a key."""
    if isinstance(old_value, int | float) and rng.random() < 0.5:
        return type(old_value)(old_value * rng.choice((2, 3, 8, 1000, 0.5, 0.1)))
    node = rng.choice(schemas)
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
        return f"{rng.choice(SAMPLE_AMOUNTS)} {example.rsplit(maxsplit=1)[-1]}"
    if node.get("type") == "string":
        return rng.choice(node.get("examples", ["x"]))
    if node.get("type") == "array":
        return [rng.choice(SAMPLE_NUMBERS[:10]) for _ in range(rng.randint(0, 4))]
    return rng.choice(SAMPLE_NUMBERS)


@cache
def load_base_plan(name):
    return resolve_aliases(tomllib.loads((PLANS / f"{name}.toml").read_text("utf-8")))


def mutate_plan(seed):
    """Return a bundled plan as a dictionary, with a few values changed, added or removed."""
    rng = Random(seed)
    plan_sections = deepcopy(load_base_plan(rng.choice(BASE_PLAN_NAMES)))
    if "cluster" in plan_sections and str(plan_sections["cluster"].get("device")).endswith(".toml"):
        plan_sections["cluster"]["device"] = str(PLANS / plan_sections["cluster"]["device"])
    all_keys = list(schemas_by_key())
    for _ in range(rng.choice((1, 1, 2, 3, 4))):
        path = rng.choice(all_keys)
        if rng.random() < 0.6:  # a table that the plan has
            path = rng.choice([key for key in all_keys if key[0] in plan_sections] or all_keys)
        section = plan_sections
        for name, next_name in pairwise(path):
            empty = [{}] if next_name == 0 else {}
            if isinstance(name, str):
                section = section.setdefault(name, empty)
            else:
                section = section[0] if section else section
            if not isinstance(section, dict | list) or (not section and name == 0):
                break
        if isinstance(section, dict):
            if path[-1] in section and rng.random() < 0.15:
                del section[path[-1]]
            else:
                old_value = section.get(path[-1])
                section[path[-1]] = random_value(rng, schemas_by_key()[path], old_value)
    return plan_sections


def check_mutated_plan(seed):
    """Describe what is wrong with the result of a mutated plan; empty if nothing."""
    plan_sections = mutate_plan(seed)
    try:
        if "collective" in plan_sections:
            result = predict_collective(CollectivePlan.from_mapping(plan_sections))
            text = format_collective(result)
            is_absurd = not 0 < result.time_s < 3e8
            has_warning = "sends nothing" in text or "is implausible" in text
            return "absurd" * (is_absurd and not has_warning)
        if "similarity_search" in plan_sections:
            search_result = predict_search(SimilaritySearchPlan.from_mapping(plan_sections))
            is_absurd = not 0 < search_result.batch_time_s < 3e8
            return "absurd" * (is_absurd and not list_similarity_search_findings(search_result))
        plan = resolve_plan(Plan.from_mapping(plan_sections)).source
        list_plan_findings(freeze_plan(plan), "analytical")
        result = simulate(plan, engine="analytical")
        result.to_json()
        text = " ".join(text_report(result, explain=True).split())
    except RehearsalError as error:
        return "" if str(error) else "an error without a word"
    except Exception:  # noqa: BLE001 - which is what is looked for
        return traceback.format_exc(limit=-4)
    is_absurd = not 0 < result.step_time_s < 3e8 or not 0 <= result.mfu <= 1
    if is_absurd and "is implausible" not in text and "is impossible" not in text:
        return f"absurd: {result.step_time_s:.3g} s, MFU {result.mfu:.3g}"
    return ""


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, help="the number of seeds")
    options = parser.parse_args()
    for number in range(options.first, options.first + options.count):
        if fault := check_mutated_plan(number):
            sys.stdout.write(f"{number} {fault}\n")
            sys.stdout.flush()
