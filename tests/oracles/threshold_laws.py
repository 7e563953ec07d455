"""Generate capacity questions, and check each threshold with single predictions or searches.

The plan at a threshold must meet its condition. The next valid value beyond it, or the one 2 %
beyond, must not. A search's row without a layout must not fit with a single report's advice.

Usage: python -m tests.oracles.threshold_laws FIRST STOP
"""

# ruff: noqa: T201 - a script

import sys
from collections import Counter
from contextlib import suppress
from itertools import count, islice
from math import ceil, floor
from random import Random
from typing import NamedTuple

from rehearsal import Plan, scale, search, simulate
from rehearsal.simulator.errors import RehearsalError
from tests.oracles.arguments import parse_seeds
from tests.oracles.sweep_claims import check_explanations, is_shown

DAY = 24 * 60 * 60
BANDWIDTH, NODES, LENGTH = "cluster.network.bandwidth", "cluster.nodes", "model.sequence_length"
RATES = ["5 Gbit/s..640 Gbit/s", "10 Gbit/s,40 Gbit/s,100 Gbit/s,400 Gbit/s", "1 GB/s..100 GB/s"]
SITES = {"cluster.sites": {"count": 2, "bandwidth": "50 Gbit/s", "latency": "1 ms"}}
# The swept key, its ranges, the possible limits, and what else the plan needs.
SWEEPS = [
    ("run.tokens", ["1e9..1e12", "2e9,5e10,3e11"], ["cost", "days", "energy"], {}),
    ("run.price", ["1,2,8", "0.5..4"], ["cost"], {}),
    ("run.node_mtbf", ["2 h..256 h"], ["days", "cost"], {}),
    (NODES, ["1..32", "2,6,24"], ["days", "step", "throughput", "cost", "efficiency", None], {}),
    (BANDWIDTH, RATES, ["efficiency", "step", "days", None, None, None], {}),
    ("cluster.network.nics_per_node", ["1..4"], ["step", None], {}),
    ("cluster.sites.latency", ["0.1 ms..100 ms"], ["step", "efficiency", None], SITES),
    ("cluster.sites.bandwidth", RATES, ["throughput", None], SITES),
    (LENGTH, ["1024..262144", "2000,20000,200000"], ["step", None, None, None], {}),
    ("batch.micro", ["1..16", "1,5,30"], [None], {"batch.global": 1920}),
    ("batch.global", ["96..3072"], ["step"], {}),
]
SEARCHES = [
    (NODES, ["1..8", "2,8"], ["days", "days", "throughput", "cost"], {}),
    (LENGTH, ["16384..524288"], [None], {NODES: 1, "batch.global": 8}),
    (BANDWIDTH, ["5 Gbit/s,20 Gbit/s,80 Gbit/s"], ["step", "days"], {}),
    ("run.tokens", ["1e9,1e10,1e11"], ["cost"], {}),
]
CURVES = [
    *[{}] * 4,
    {"cluster.device": ["a100", "h100"]},
    {"parallelism.zero": [1, 3]},
    {"parallelism.tensor": [1, 2, 4]},
    {"parallelism.pipeline": [1, 2]},
    {"parallelism.recompute": ["none", "full"]},
]


class Question(NamedTuple):
    """A sweep or search, and how to ask about one of its plans alone."""

    plan: Plan
    over: dict
    within: dict
    is_search: bool

    def ask(self):
        if self.is_search:
            objective = "devices" if NODES in self.over and "cost" not in self.within else "time"
            return search(self.plan, objective, over=self.over, within=self.within)
        return scale(self.plan, self.over, within=self.within)

    def predict(self, settings):
        """Return the result of one plan; None if no layout fits. Raise if the plan is invalid."""
        if not self.is_search:
            return simulate(self.plan.replace(settings))
        best = search(self.plan, overrides=settings).best
        return best and simulate(best)

    def measure(self, name, settings):
        """Return the figure to which a limit applies; None if the plan does not fit."""
        result = self.predict(settings)
        if not result or result.status != "completed":
            return None
        if name == "efficiency":
            return result.tokens_per_s / result.plan.world_size / self._find_base_rate(settings)
        names = {"days": "duration_s", "cost": "cost_usd", "energy": "energy_j"}
        names |= {"days_budget": "duration_budget_s", "cost_budget": "cost_budget_usd"}
        names |= {"step": "step_time_s", "throughput": "tokens_per_s"}
        return getattr(result.cost if name == "energy" else result, names[name]) / (
            DAY if name.startswith("days") else 1
        )

    def _find_base_rate(self, settings):
        """Return the best layout's tokens/s per GPU on the fewest nodes that fit, or on one."""
        layouts = [{}]
        for key in (key for key in self.over if key.startswith("parallelism.")):
            layouts = [layout | {key: value} for layout in layouts for value in self.over[key]]
        plans = [self.plan.replace(settings | layout) for layout in layouts]
        if NODES not in self.over:
            results = [*map(simulate, plans)]
            fitting = [each for each in results if each.status == "completed"] or results
            return max(_get_rate(_simulate_on_one_node(each.plan)) for each in fitting)
        first = int(self.over[NODES][0])
        for nodes in [2, 6, 24] if first == 2 else [1, 2, 4, 8, 16, 32]:
            results = [simulate(plan.replace(nodes=nodes)) for plan in plans]
            if rates := [_get_rate(each) for each in results if each.status == "completed"]:
                return max(rates)
        raise StopIteration

    def meets_limits(self, settings):
        for name, limit in self.within.items():
            figure, limit = self.measure(name, settings), float(str(limit).removesuffix(" J"))  # noqa: PLW2901
            is_floor = name in {"throughput", "efficiency"}
            if figure is None or (figure < limit if is_floor else figure > limit):
                return False
        return True


def _get_rate(result):
    return result.tokens_per_s / result.plan.world_size


def _simulate_on_one_node(plan):
    chosen = plan.parallelism
    changes = {"cluster.sites": None, "recompute": chosen.recompute, "zero": chosen.zero}
    return simulate(
        plan.replace(changes, nodes=1, global_=plan.batch.global_ // plan.cluster.nodes)
    )


def generate_question(seed, layers=None):
    """Return a sweep over a numeric key, or a search for every fifth seed.

    `layers` makes the model cheaper to predict, except where the question is what fits in memory.
    """
    rng, is_search = Random(f"{seed} threshold"), seed % 5 == 4
    while True:
        key, ranges, limits, needs = rng.choice(SEARCHES if is_search else SWEEPS)
        models = ["llama3.2-1b", "qwen3-4b", *["llama3-8b"] * (not is_search)]
        settings = {
            "model.name": rng.choice(models),
            LENGTH: rng.choice([1024, 2048, 4096]),
            "batch.global": rng.choice([96, 240, 256, 480]),
            "training.library": rng.choice(["torchtitan", "megatron-lm", "deepspeed", "hf-fsdp"]),
            "cluster.device": rng.choice(["a100", "h100"]),
            NODES: rng.choice([2, 4]),
            "cluster.gpus_per_node": rng.choice([4, 8]) // (2 if is_search else 1),
            "cluster.network.link": rng.choice(["roce-100", "infiniband-hdr", "ethernet-100"]),
            "cluster.network.nics_per_node": 1,
            "run.tokens": rng.choice([5e9, 1e11]),
        }
        if layers and key not in {LENGTH, "batch.micro"}:
            settings["model.layers"] = layers
        values = rng.choice(ranges)
        others = rng.choice(CURVES[:5] if is_search else CURVES)
        question = Question(None, {**others, key: values}, {}, is_search)
        with suppress(RehearsalError, TypeError, ValueError, StopIteration):
            question = question._replace(plan=Plan(settings | needs))
            simulate(question.plan)  # `scale` needs a valid base plan
            return question._replace(within=_draw_limit(rng, question, key, rng.choice(limits)))


def _draw_limit(rng, question, key, name):
    """Return a limit between the figures at two of the swept values."""
    if name is None:
        return {}
    points = scale(question.plan, {key: question.over[key]}).points
    figures = [question.measure(name, each.settings) for each in rng.sample(points, 2)]
    share = rng.random()
    limit = float(f"{figures[0] ** share * figures[1] ** (1 - share):.3g}")
    return {
        name: f"{limit} J"
        if name == "energy"
        else min(limit, 0.99)
        if name == "efficiency"
        else limit
    }


def scale_setting(setting, factor):
    if not isinstance(setting, str):
        return setting * factor
    number, unit = setting.split()
    return f"{float(number) * factor!r} {unit}"


def holds(question, threshold, setting):
    """Return whether a value meets the threshold's condition; raise if the value is invalid."""
    settings = {**threshold.at, **threshold.changes, threshold.key: setting}
    if threshold.kind == "limit":
        return question.meets_limits(settings)
    if threshold.kind == "memory":
        result = question.predict(settings)
        return result is not None and result.fits == "yes"
    rate = question.measure("throughput", settings)
    if threshold.kind == "crossing":
        rival = question.measure("throughput", settings | threshold.rival)
        return bool(rate and rival and rate > rival)
    doubled = question.measure("throughput", settings | {threshold.key: scale_setting(setting, 2)})
    return doubled / rate < (1.5 if threshold.key == NODES else 1.1)


def fails_beyond(question, threshold):
    """Return whether the next valid value, or the first valid one from 2 % beyond, fails."""
    setting, step = threshold.setting, -1 if threshold.is_minimum else 1
    if not isinstance(setting, int):
        return not holds(question, threshold, scale_setting(setting, 1.02**step))
    starts = [setting + step, (ceil if step > 0 else floor)(setting * 1.02**step)]
    for start in dict.fromkeys(starts):
        for value in islice(count(start, step), 5000):
            with suppress(RehearsalError):
                if value < 1 or not holds(question, threshold, value):
                    return True
                break
    return False


def find_threshold_violations(question, result):
    violations = []
    for each in result.thresholds:
        name = f"{each.kind} at {each.key} = {each.setting} {each.at} {each.changes}"
        if not (each.low or 0) <= each.value <= (each.high or each.value):
            violations.append(f"{name} is outside its range")
        if each.kind == "knee" and isinstance(each.setting, int):
            if "," in question.over[each.key]:  # its step is then no doubling
                continue
            first = min(point.settings[each.key] for point in result.points if point.is_feasible)
            is_edge = each.setting == first or not holds(question, each, each.setting // 2)
        else:
            is_edge = fails_beyond(question, each)
        if not holds(question, each, each.setting):
            violations.append(f"{name} does not hold")
        if not is_edge:
            violations.append(f"{name} also holds beyond")
    return violations


def find_false_verdicts(question, result):
    """Return the rows without a layout or a remedy for which a report's advice fits safely."""
    violations = []
    for row in result.results if question.is_search else ():
        if row.point or (row.search and row.search.relaxations):
            continue
        with suppress(RehearsalError):
            report = simulate(question.plan.replace(row.settings)).to_json()
            fitting = [each for each in report.get("remedies", ()) if each["fits"] == "yes"]
            if report["fits"] == "yes" or any(not each["changes_training"] for each in fitting):
                violations.append(f"{row.settings} is said not to fit, but {fitting[:1]} does")
    return violations


def find_false_statements(question, result):
    """Return the stated thresholds of a sweep that it has not found, or whose plan fails."""
    if question.is_search:
        return []
    check_explanations(result)
    violations = []
    for finding in (each for each in result.findings if each.kind == "threshold" and each.figures):
        found = [each for each in result.thresholds if each.value == finding.figures["value"]]
        if not all(is_shown(value, finding.text) for value in finding.figures.values()):
            violations.append(f"{finding} does not show its figures")
        ends = {"low", "high"} & {*finding.figures}
        if any(finding.figures[end] not in [getattr(each, end) for each in found] for end in ends):
            violations.append(f"{finding} has another range than its threshold")
        is_memory = all(each.kind == "memory" for each in found)  # a remedy's end has no record
        if is_memory and simulate(finding.apply()).fits != "yes":
            violations.append(f"the plan of {finding} does not fit")
    return violations


def check_seed(seed, layers=None):
    """Return a generated question's result, and the ways in which it breaks the laws."""
    question = generate_question(seed, layers)
    result = question.ask()
    checks = (find_threshold_violations, find_false_verdicts, find_false_statements)
    return result, [violation for check in checks for violation in check(question, result)]


if __name__ == "__main__":
    kinds, num_broken = Counter(), 0
    for seed in parse_seeds(__doc__):
        try:
            result, violations = check_seed(seed)
            kinds.update(each.kind for each in result.thresholds)
            text = result.text()
        except Exception as error:  # noqa: BLE001 - the run goes on
            text, violations = "", [repr(error)]
        if violations:
            num_broken += 1
            print(f"seed {seed}: {violations}\n{text}\n", flush=True)
    print(f"{num_broken} break a law; thresholds: {dict(kinds)}")
    sys.exit(int(num_broken > 0))
