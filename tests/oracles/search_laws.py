"""Check swept searches of generated plans: `python -m tests.oracles.search_laws FIRST STOP`.

A swept key gives each row what `--keep KEY` gives with that value's overrides. Every layout that a
search proposes, applied to the user's file as printed, gives the figures that the search promised.
"""

import json
import shlex
import sys
from collections import Counter
from math import isclose
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.planning.variants import Variant
from tests.oracles.arguments import parse_seeds
from tests.oracles.command_checks import CommandRunner
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_benchmark, to_toml

SWEEPS = {
    "recompute": ["none", "full"],
    "parallelism.tensor": [1, 2],
    "pipeline": [1, 2],
    "zero": [0, 3],
    "micro": [1, 2],
    "context": [1, 2],
    "schedule": ["1f1b", "gpipe"],
    "library": ["megatron-lm", "deepspeed"],
}
MOE_SWEEPS = {"parallelism.expert": [1, 2]}
RL_SWEEPS = {"rollout.gpus": [0, 2], "rollout.tensor": [1, 2]}
EXACT_TOLERANCE = 1e-6


def check_search(seed):
    """Return the checks on a seed's plan as pairs of a law and its violation, empty if it holds."""
    plan, features = generate_plan(seed)
    if is_benchmark(plan):
        return []
    rng, sweeps = Random(f"{seed} search"), dict(SWEEPS)
    sweeps |= MOE_SWEEPS if "experts" in features else {}
    sweeps |= RL_SWEEPS if "rl_objective" in features else {}
    over = dict(rng.sample(sorted(sweeps.items()), rng.choice([1, 1, 1, 2])))
    with TemporaryDirectory() as folder:
        runner = CommandRunner(Path(folder))
        checks = [*iter_checks(runner, runner.write("plan.toml", to_toml(plan)), over)]
    return checks + runner.failures


def iter_checks(runner, path, over):
    """Search a plan file over the values by key, and yield each law with its violation."""
    options = [f"--over={key}={','.join(map(str, values))}" for key, values in over.items()]
    best_path = path.with_name("best.toml")
    output = runner.run("search", "search", path, *options, "--json", "--write", best_path)
    result = json.loads(output or "{}")
    for machine in result.get("machines", ()):
        yield "kept", _compare_with_kept_search(runner, path, machine, len(over))
        if machine["search"]:
            yield from _iter_proposal_checks(path, machine["set"], machine["search"])
    for finding in result.get("findings", ()):
        if finding["kind"] == "best":
            yield "best", _compare_with_prediction(path, finding["overrides"], finding["effect"])
    for row in result.get("rows", ()):
        if row["is_best"]:
            yield "written", _compare_with_prediction(best_path, {}, row)


def _compare_with_kept_search(runner, path, machine, num_keys):
    swept = dict([*machine["set"].items()][-num_keys:])
    options = shlex.split(format_set_options(Variant(machine["set"]).overrides(Plan.load(path))))
    options += [f"--keep={key}" for key in swept if key != "training.library"]
    kept = json.loads(runner.run("search", "search", path, *options, "--json") or "null")
    found, expected = (
        [(row["step_time_s"], row["memory_peak_bytes"]) for row in search["plans"] if row["rank"]]
        for search in (machine["search"] or {"plans": ()}, kept or {"plans": ()})
    )
    rows = machine["search"]["plans"] if found else ()
    if any(row["set"].get(key, v) != v for row in rows if row["rank"] for key, v in swept.items()):
        return f"{swept}: a layout has another value"
    return "" if found == expected else f"{swept}: {found[:3]}, but {expected[:3]} if kept"


def _iter_proposal_checks(path, swept, search):
    proposals = [("row", row) for row in (*search["plans"], *search["risky"])]
    proposals += [("lifted restriction", item["better"]) for item in search["restrictions"]]
    for law, promise in proposals:
        if promise and promise["step_time_s"]:
            yield law, _compare_with_prediction(path, swept | promise["set"], promise)


def _compare_with_prediction(path, overrides, promise):
    try:
        result = simulate(path, overrides=overrides)
    except PlanError as error:
        return f"{overrides}: {error}"
    figures = {"step_time_s": result.step_time_s, "memory_peak_bytes": result.memory_peak_bytes}
    if promise.get("cost_usd"):
        figures["cost_usd"] = result.cost.money
    misses = [
        f"{key} is {value:.6g}, not {promise[key]:.6g}"
        for key, value in figures.items()
        if not isclose(value, promise.get(key) or value, rel_tol=EXACT_TOLERANCE)
    ]
    if promise.get("fits", result.fits) != result.fits:
        misses.append(f"fits is {result.fits}, not {promise['fits']}")
    return f"{overrides}: {'; '.join(misses)}" if misses else ""


if __name__ == "__main__":
    checked, failed = Counter(), Counter()
    for number in parse_seeds(__doc__):
        checks = check_search(number)
        violations = [(law, text) for law, text in checks if text]
        checked.update([law for law, _ in checks] + ["plans"] * bool(checks))
        failed.update([law for law, _ in violations] + ["plans"] * bool(violations))
        for law, text in dict(violations).items():
            sys.stdout.write(f"seed {number}, {law}: {text}\n")
    counts = "".join(f" {law} {failed[law]}/{count}," for law, count in checked.items())
    sys.stdout.write(f"failed:{counts}\n")
    sys.exit(int(failed["plans"] > 0))
