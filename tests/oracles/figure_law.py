"""Every figure that is shown about a changed plan equals what `--set` gives for that plan.

    python -m tests.oracles.figure_law FIRST STOP

The tolerance is 3 %, or 10 % for a figure that is marked as an estimate. A search must also be as
fast as the OOM advice. Each reference is predicted after emptying the caches of networks, so that a
key which leaves something out cannot make both sides wrong alike. `proposal_law` checks the syntax
of the printed overrides, on small plans with every feature.
"""

# ruff: noqa: T201 - a script

import re
import shlex
import sys
from collections import Counter
from contextlib import suppress
from random import Random
from typing import NamedTuple

from rehearsal import scale, search, simulate
from rehearsal.simulator.analyses.scaling.scaling_report import (
    build_scaling_report,
)
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.html_page.html_report import predict_variants
from rehearsal.simulator.output.html_page.sensitivity import list_single_changes
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.memory_savers import KERNEL_KEYS
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.proposals import get_draws, predict_draw_ratios
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.units import parse_quantity
from tests.oracles.arguments import parse_seeds
from tests.oracles.figure_plans import LINKS, draw_job
from tests.oracles.proposal_law import parse_settings

TOLERANCE, ESTIMATE_TOLERANCE = 0.03, 0.10
NUM_SLIDER_CELLS = 8
NETWORK_PACKAGES = (
    "rehearsal.simulator.engines",
    "rehearsal.simulator.planning.network",
    "rehearsal.topologies.graphs",
)


class Figure(NamedTuple):
    """A number or a word that was shown, and what the plan that it describes really gives."""

    name: str
    shown: object
    actual: object
    is_estimate: bool = False

    @property
    def is_true(self):
        if not (isinstance(self.shown, float) and isinstance(self.actual, float)):
            return self.shown == self.actual
        tolerance = ESTIMATE_TOLERANCE if self.is_estimate else TOLERANCE
        return abs(self.shown - self.actual) <= tolerance * self.actual


def forget_networks():
    """Empty every cache of graphs, placements, routes and traffic."""
    for name, module in list(sys.modules.items()):
        if name.startswith(NETWORK_PACKAGES):
            for value in list(vars(module).values()):
                if hasattr(value, "cache_clear") and not isinstance(value, type):
                    value.cache_clear()


def simulate_afresh(plan, overrides):
    """Return what `simulate PLAN --set ...` gives in a new process."""
    forget_networks()
    return simulate(plan.replace(overrides))


def iter_effects(findings):
    """Yield each figure that a finding promises for its overrides."""
    for finding in findings:
        if not (finding.overrides and (effect := finding.effect)):
            continue
        name = f"{finding.kind} {finding.overrides}"
        base = simulate_afresh(finding.plan, {})
        other = simulate_afresh(finding.apply(), {})
        actual = {
            "step_time_s": other.step_time_s,
            "time_ratio": other.step_time_s / base.step_time_s,
            "cost_usd": other.cost_usd,
            "memory_peak_bytes": other.memory_peak_bytes,
            "memory_ratio": other.memory_peak_bytes / base.memory_peak_bytes,
            "fits": other.fits,
            "status": other.status,
        }
        if base.cost and other.cost:
            actual["time_ratio"] *= other.cost.steps / base.cost.steps
        if base.cost_usd and other.cost_usd:
            actual["cost_ratio"] = other.cost_usd / base.cost_usd
        for field, value in actual.items():
            if (shown := getattr(effect, field)) is not None:
                is_estimate = effect.is_estimate and not field.startswith("memory")
                yield Figure(f"{name}: {field}", shown, value, is_estimate)


def iter_budgets(name, row, result):
    for key in ("duration_budget_s", "cost_budget_usd"):
        if row.get(key):
            yield Figure(f"{name}: {key}", row[key], getattr(result, key))


def iter_report_figures(plan):
    """Yield the effects, remedies and other draws of a report; `explore` shows the same."""
    result = simulate(plan)
    findings = result.findings
    draws = zip(get_draws(result).extremes, predict_draw_ratios(result), strict=True)
    yield from iter_effects(findings)
    for seed, ratio in draws:
        time = simulate_afresh(plan, {"cluster.network.seed": seed}).step_time_s
        yield Figure(f"draw {seed}", ratio * result.step_time_s, time, is_estimate=True)


def iter_page_figures(plan):
    """Yield the bars of the HTML report's sensitivity chart, and some cells of its sliders."""
    result = simulate(plan)
    sensitivities, grid, _ = predict_variants(result)
    changes = list_single_changes(get_resolved_plan(result), 100)
    keys = {variant.label: key for variant in changes for key in variant.changes}
    for bar in sensitivities:
        value, _, others = bar.after.partition(", with ")
        value = {"on": "true", "off": "false"}.get(value, value.replace(",", ""))
        overrides = [f"{keys[bar.label]}={value}", *parse_settings(others)]
        ratio = result.samples_per_s / simulate_afresh(plan, overrides).samples_per_s
        yield Figure(f"sensitivity {overrides}", 1 + bar.time_change, ratio, bar.is_estimate)
    cells = [cell for cell in grid.cells if "--set" in cell[-1]]
    for cell in cells[:: len(cells) // NUM_SLIDER_CELLS or 1]:
        options = next(part for part in cell[-1].split("; ") if part.startswith("--set"))
        other = simulate_afresh(plan, shlex.split(options)[1::2])
        is_estimate = cell[0].startswith("about")
        shown = parse_quantity(cell[0].removeprefix("about "), "s")
        yield Figure(f"slider {options}", shown, other.step_time_s, is_estimate)
        if other.cost:
            budget = parse_quantity(cell[-2].removeprefix("about ").split(" and ")[0], "s")
            yield Figure(f"slider {options}: budget", budget, other.duration_budget_s, is_estimate)


def iter_sweep_figures(plan, over):
    """Yield the columns of a sweep, and the effects below its table."""
    sweep = scale(plan, over)
    sweep.text()
    (table,) = build_scaling_report([sweep], explain=True).tables
    cells = {column.heading: column.cells for column in table.columns}
    yield from iter_effects(sweep.findings)
    for row, point in enumerate(sweep.points):
        if (metrics := point.measures) is None:
            continue
        name = f"row {point.settings}"
        row_plan = Variant(point.settings).apply(plan)
        result = simulate_afresh(row_plan, {})
        yield Figure(f"{name}: time", metrics.step_time_s, result.step_time_s)
        yield Figure(f"{name}: peak", metrics.memory_peak_bytes, result.memory_peak_bytes)
        if metrics.run:
            yield from iter_budgets(name, metrics.run._asdict(), result)
        job = result.job.plan
        choices = {"ZeRO": job.parallelism.zero, "micro-batch": job.batch.micro}
        choices["recompute"] = job.parallelism.recompute
        for heading in choices.keys() & cells.keys():
            yield Figure(f"{name}: {heading}", cells[heading][row], str(choices[heading]))
        if metrics.algorithm_ratio:
            other = simulate_afresh(row_plan, {"algorithm": "fastest"})
            ratio = other.step_time_s / result.step_time_s
            yield Figure(f"{name}: other algorithms", metrics.algorithm_ratio, ratio)


def iter_search_figures(plan, keep=()):
    """Yield every layout that a search proposes, the winner's effects, and the OOM advice."""
    found = search(plan, keep=keep)
    found.text()
    yield from iter_effects(found.findings)
    data = found.to_json()
    proposals = [*data["plans"], *data["risky"]]
    proposals += [item["better"] for item in data["restrictions"]]
    times = []
    for row in proposals:
        if not (row and row["step_time_s"]):
            continue
        changes = {key: value for key, value in row["set"].items() if value not in (None, 1)}
        name = re.sub(r"\w+\.", "", f"layout {changes}")
        result = simulate_afresh(plan, row["set"])
        time = result.step_time_s
        yield Figure(name, row["step_time_s"], time)
        yield from iter_budgets(name, row, result)
        if row.get("rank"):
            times.append(time)
    if found.best:
        yield Figure("winner among the rows", times[0], min(times))
    elif found.obstacle and found.obstacle.flags:  # the report names what would make a layout fit
        times.append(found.obstacle.point.measures.step_time_s)
    # Other kernels are proposed below the table, with their gain.
    proposed = [item.better.measures.step_time_s for item in found.restrictions if item.kernels]
    for change, time in iter_advice(plan, keep):
        offered = times[:1] if KERNEL_KEYS.isdisjoint(change) else times[:1] + proposed
        name = f"winner against the advice {change}"
        yield Figure(name, min(offered, default=None), min([time, *offered]))


def iter_advice(plan, keep):
    """Yield each safe remedy that a search could have chosen, with its step time."""
    for overrides in ({}, {"batch.micro": 1}):
        with suppress(RehearsalError):
            result = simulate(plan.replace(overrides))
            for remedy in find_remedies(result):
                change = overrides | remedy.change
                is_other_job = remedy.changes_training or remedy.other_library
                if remedy.fits != "yes" or is_other_job or not change.keys().isdisjoint(keep):
                    continue
                # The advice keeps a layout that the library cannot launch, with a warning.
                if not check_library_support(advised := plan.replace(change)):
                    yield change, simulate(advised).step_time_s


def draw_sweep(rng, plan):
    batch_size = plan.batch.global_
    return rng.choice(
        [
            {"batch.global": [batch_size, 2 * batch_size]},
            {"cluster.network.link": rng.sample(LINKS, 2)},
            {"cluster.device": ["a100", "h200"]},
            {"cluster.nodes": [plan.cluster.nodes // 2, plan.cluster.nodes]},
            {"synchronization.scheme": ["all-reduce", "diloco"]},
        ]
    )


def ask_question(seed):
    """Return the kind of a seed's question, and its figures."""
    rng = Random(f"{seed} figures")
    kind = ("report", "sweep", "report", "search", "sweep", "page")[seed % 6]
    plan = draw_job(rng, is_tight=kind == "search" and seed % 4 == 1)
    if kind == "sweep":
        return kind, [*iter_sweep_figures(plan, draw_sweep(rng, plan))]
    if kind == "search":
        keep = rng.choice([[], ["parallelism.pipeline"], ["parallelism.context"]])
        return kind, [*iter_search_figures(plan, keep)]
    if kind == "page":
        return kind, [*iter_page_figures(plan)]
    return kind, [*iter_report_figures(plan)]


def list_false(figures):
    return [figure for figure in figures if not figure.is_true]


def main(seeds):
    asked, failed = Counter(), Counter()
    for seed in seeds:
        kind, figures = ask_question(seed)
        false = list_false(figures)
        asked[kind] += 1
        failed[kind] += bool(false)
        print(f"seed {seed}, {kind}: {len(false)} of {len(figures)} figures are false", flush=True)
        for name, shown, actual, _ in false:
            print(f"  {name}: {shown}, not {actual}", flush=True)
    print(", ".join(f"{kind} {failed[kind]}/{count}" for kind, count in asked.items()))
    return int(bool(failed.total()))


if __name__ == "__main__":
    sys.exit(main(parse_seeds(__doc__)))
