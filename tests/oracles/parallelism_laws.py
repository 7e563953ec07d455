"""Generate sweeps over GPU counts and kinds of parallelism, and check them against laws.

* Each point equals the plan with its sizes written out. This module writes them by hand.
* Of two layouts on the same GPUs, the faster never has the lower efficiency.
* The answer names the fastest kinds, and the screen explains every point without a prediction.

Usage: python -m tests.oracles.parallelism_laws FIRST STOP
"""

# ruff: noqa: T201 - a script

import sys
from collections import Counter
from itertools import permutations
from math import isclose
from random import Random
from typing import NamedTuple

from rehearsal import Plan, PlanError, scale, simulate
from tests.oracles.arguments import parse_seeds
from tests.oracles.sweep_claims import check_explanations

DENSE = {"family": "llama", "layers": 8, "hidden": 1024, "heads": 16, "sequence_length": 2048}
DENSE |= {"kv_heads": 4, "feed_forward": 4096, "vocabulary": 32000, "attention": "flash"}
MODELS = {
    "dense": [DENSE, DENSE | {"layers": 6, "heads": 8}, DENSE | {"hidden": 8192, "layers": 16}],
    "moe": [DENSE | {"experts": 8, "top_k": 2}, DENSE | {"experts": 32, "top_k": 4, "layers": 4}],
    "convolutional": [{"name": "alexnet"}, {"name": "vgg16"}, {"name": "resnet18"}],
}
KINDS = {
    "dense": ["data", "fsdp", "tensor", "pipeline", "context"],
    "moe": ["data", "fsdp", "tensor", "pipeline", "context", "expert"],
    "convolutional": ["data", "fsdp", "tensor", "pipeline", "hybrid"],
}
DENSE_LAYERS = {"alexnet": "fc*", "vgg16": "fc*", "resnet18": "head"}
OWN_LAYOUTS = [{}, {}, {"zero": 3}, {"zero": 1, "shard": 2}, {"pipeline": 2, "schedule": "gpipe"}]
MIXED_LAYOUTS = {
    "DP": {"zero": 0},
    "TP 2, then PP": {"tensor": 2, "pipeline": "all"},
    "PP 2, then TP": {"pipeline": 2, "tensor": "all"},
    "DP 2, then CP": {"data": 2, "context": "all"},
    "TP 2, then FSDP": {"tensor": 2, "zero": 3},
}
LINKS = ["infiniband-ndr", "roce-100", "ethernet-25"]
ROUNDING = 1e-9
TIE = 0.99


class Question(NamedTuple):
    """The tables of a plan, and the arguments of its sweep."""

    tables: dict
    over: dict
    variants: dict | None
    weak: bool

    def ask(self):
        return scale(Plan(**self.tables), self.over, variants=self.variants, weak=self.weak)


def generate_question(seed):
    """Return a sweep of kinds, of variants with "all", or of a numeric size."""
    rng = Random(f"{seed} parallelism")
    family = rng.choice(["dense", "dense", "moe", "convolutional"])
    node_size = rng.choice([1, 2, 4, 8])
    tables = {
        "model": rng.choice(MODELS[family]),
        "batch": {"global": rng.choice([32, 48, 64])}
        | rng.choice([{}, {"micro": 1}, {"micro": 2}]),
        "parallelism": rng.choice([{}, {"recompute": "full"}]),
        "training": {},
        "cluster": {
            "device": rng.choice(["h100", "a100", "l40s"]),
            "gpus_per_node": node_size,
            **rng.choice([{"gpus": 8}, {"nodes": 8 // node_size}]),
            "network": {"link": rng.choice(LINKS)},
        },
    }
    if family != "convolutional" and rng.random() < 0.4:
        tables["training"]["library"] = rng.choice(["megatron-lm", "torchtitan", "deepspeed"])
    sizes = rng.choice([[1, 2, 4, 8, 16], [2, 8, 32], [4, 6, 12, 16], [8], [16], [1, 3, 8, 24]])
    over = {"gpus": sizes}
    variants = None
    form = rng.choice(["kinds", "kinds", "kinds", "variants", "numbers"])
    if form == "kinds" or family == "convolutional":
        tables["parallelism"] |= rng.choice(OWN_LAYOUTS[: 4 if family == "convolutional" else None])
        over["parallelism"] = rng.sample(KINDS[family], rng.randint(2, 4))
    elif form == "variants":
        variants = dict(rng.sample([*MIXED_LAYOUTS.items()], 3))
    else:
        over[rng.choice(["tensor", "pipeline", "context"])] = [1, 2, 4]
    if rng.random() < 0.25:
        over["link"] = rng.sample(LINKS, 2)
    keys = rng.sample([*over], len(over))
    return Question(tables, {key: over[key] for key in keys}, variants, rng.random() < 0.3)


def write_out(question, settings):
    """Return the tables of a point with only numbers as sizes; None if there are no such."""
    tables = question.tables
    num_gpus = settings["cluster.gpus"]
    node_size = min(tables["cluster"]["gpus_per_node"], num_gpus)
    if num_gpus % node_size:
        return None
    link = settings.get("cluster.network.link", tables["cluster"]["network"]["link"])
    cluster = {"device": tables["cluster"]["device"], "network": {"link": link}}
    cluster |= {"nodes": num_gpus // node_size, "gpus_per_node": node_size}
    batch = dict(tables["batch"])
    if question.weak:
        batch["global"] = batch["global"] * num_gpus // 8
    layout = _write_layout(question, settings, num_gpus)
    if layout is None:
        return None
    return tables | {"cluster": cluster, "batch": batch, "parallelism": layout}


def _write_layout(question, settings, num_gpus):
    layout = dict(question.tables["parallelism"])
    if kind := settings.get("parallelism"):
        layout = {"recompute": layout["recompute"]} if "recompute" in layout else {}
        layout["zero"] = 3 if kind == "fsdp" else 0
        if kind == "hybrid":
            pattern = DENSE_LAYERS[question.tables["model"]["name"]]
            layout["layers"] = [{"match": pattern, "split": "neurons"}]
        elif kind not in {"data", "fsdp"}:
            layout[kind] = num_gpus
    elif question.variants:
        variant = question.variants[settings["variant"]]
        layout |= variant
        for name in (name for name, size in variant.items() if size == "all"):
            if num_gpus % 2:  # each of these variants has one other size, which is 2
                return None
            layout[name] = num_gpus // 2
    else:
        for key, size in settings.items():
            if key.startswith("parallelism."):
                layout[key.removeprefix("parallelism.")] = size
    return layout


def iter_unequal_points(question, sweep):
    for point in sweep.points:
        tables = write_out(question, point.settings)
        try:
            result = tables and simulate(Plan.from_mapping(tables))
        except PlanError:
            result = None
        expected = ("invalid", None, None)
        if result:
            expected = (result.status, result.step_time_s, result.memory_peak_bytes)
        metrics = point.measures
        actual = (
            point.status,
            metrics and metrics.step_time_s,
            metrics and metrics.memory_peak_bytes,
        )
        if actual != expected:
            yield f"unequal point: {dict(point.settings)} gives {actual}, not {expected}"


def iter_reversed_efficiencies(sweep):
    rows = [row for row in sweep.rows if row["step_time_s"]]
    for fast, slow in permutations(rows, 2):
        if any(fast.get(key) != slow.get(key) for key in ("devices", "cluster.network.link")):
            continue
        lead = slow["step_time_s"] / fast["step_time_s"]
        if None in (fast["efficiency"], slow["efficiency"]):
            yield "missing efficiency: a layout has none"
        elif not isclose(fast["efficiency"] / slow["efficiency"], lead, rel_tol=ROUNDING):
            yield f"wrong efficiency: {fast['efficiency']} and {slow['efficiency']} at {lead:.3f}"


def iter_false_winners(question, sweep):
    """Check that the `best` findings name the fastest kinds at each size above one GPU."""
    if len(question.over["gpus"]) < 2 or "parallelism" not in question.over:
        return
    named = {index for each in sweep.findings if each.kind == "best" for index in each.rows}
    rivals = {}
    for index, row in enumerate(sweep.rows):
        if row["status"] == "completed" and row["devices"] > 1:
            place = row["devices"], row.get("cluster.network.link")
            rivals.setdefault(place, {})[index] = row["step_time_s"]
    fastest = {
        index
        for times in rivals.values()
        for index, time in times.items()
        if TIE * time <= min(times.values())
    }
    if named != fastest:
        yield f"false winner: rows {sorted(named)} are named, but {sorted(fastest)} are fastest"


def iter_false_figures(sweep):
    """Check the leads and the efficiencies that the findings give against the rows."""
    rows = sweep.rows
    for finding in sweep.findings:
        figures = finding.figures
        if "efficiency" in figures and figures["efficiency"] != rows[finding.rows[0]]["efficiency"]:
            yield f"false efficiency: {finding}"
        if finding.kind == "runner-up" and "ratio" in figures:
            best, rival = (rows[index]["samples_per_s"] for index in finding.rows)
            if not isclose(figures["ratio"], best / rival, rel_tol=1e-6):
                yield f"false lead: {finding}"


def check_seed(seed):
    """Return a generated sweep, and the ways in which it breaks the laws."""
    question = generate_question(seed)
    sweep = question.ask()
    check_explanations(sweep)
    violations = [*iter_unequal_points(question, sweep), *iter_reversed_efficiencies(sweep)]
    return sweep, [*violations, *iter_false_winners(question, sweep), *iter_false_figures(sweep)]


if __name__ == "__main__":
    counts = Counter()
    for seed in parse_seeds(__doc__):
        try:
            result, violations = check_seed(seed)
            counts.update(point.status for point in result.points)
        except Exception as error:  # noqa: BLE001 - the run goes on
            violations = [repr(error)]
        if violations:
            counts["sweeps that break a law"] += 1
            print(f"seed {seed}: {violations[:3]}\n{generate_question(seed)}\n", flush=True)
    print(dict(counts))
    sys.exit(int(counts["sweeps that break a law"] > 0))
