"""Every proposal, applied as printed, gives the promised time, peak, verdict and cost.

    python -m tests.oracles.proposal_law FIRST STOP

The promises are the effects of the findings. Their overrides are applied both as records and as
printed, with `--set`'s syntax. `search_laws` does the same for the layouts that a search proposes.
"""

import re
import shlex
import sys
from collections import Counter
from contextlib import suppress

import pytest

from rehearsal import PlanError, simulate
from rehearsal.simulator.analyses.exploring.plan_edits import apply_edits
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.findings.as_text import format_overrides
from rehearsal.simulator.output.html_page.html_report import predict_variants
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.planning.variants import Variant
from rehearsal.units import format_dollars, format_memory, format_quantity
from tests.oracles.arguments import parse_seeds
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_benchmark, load
from tests.twins.suggested_runs import iter_promises, predict_as_printed

_SETTING = re.compile(r"([a-z_.0-9\[\]]+) (?:unset|= (\[.*?\](?!\])|\"[^\"]*\"|[^,]+))(?:, |$)")
_DIAGNOSIS_PERIOD = 5  # in seeds
_NUM_CELLS = 4  # of the sliders' grid
_EDITS = ({"cluster.device": "h200"}, {"parallelism.zero": 1}, {"parallelism.tensor": 2})


def parse_settings(text):
    """Convert `a = 1, b unset` to the arguments of `--set`."""
    return [f"{key}={value}" for key, value in _SETTING.findall(text)]


def _approx(value, is_estimate):
    return value and pytest.approx(value, rel=0.05 if is_estimate else 1e-6)


def iter_limits(plan, result):
    for each in result.assumptions:
        if each.fits_up_to:
            yield "limit", each.fits_up_to, simulate(plan.replace(each.fits_up_to)).fits, "yes"


def iter_findings(plan, result):
    """Check that a finding's printed overrides are its own, and that they give its effect."""
    for finding in result.findings:
        if not finding.overrides:
            continue
        if finding.kind == "option":
            line = format_set_options(finding.overrides)
            changed = plan.replace(shlex.split(line)[1::2])
        else:
            line = format_overrides(finding.overrides)
            changed = plan.replace(parse_settings(line))
        yield "printed overrides", line, changed, finding.apply()
        if (effect := finding.effect) is None:
            continue
        other = simulate(changed)
        promised = {
            "step_time_s": _approx(effect.step_time_s, effect.is_estimate),
            "memory_peak_bytes": _approx(effect.memory_peak_bytes, False),
            "cost_usd": _approx(effect.cost_usd, effect.is_estimate),
            "fits": effect.fits,
            "status": effect.status,
        }
        promised = {name: value for name, value in promised.items() if value is not None}
        actual = {name: getattr(other, name) for name in promised}
        yield finding.kind, line, actual, promised


def iter_sliders(plan, result):
    cells = [cell for cell in predict_variants(result).grid.cells if "--set" in cell[-1]]
    for cell in cells[:: len(cells) // _NUM_CELLS or 1]:
        options = next(part for part in cell[-1].split("; ") if part.startswith("--set"))
        other = simulate(plan.replace(shlex.split(options)[1::2]))
        cost = "unknown" if other.cost_usd is None else format_dollars(other.cost_usd)
        time, peak = format_quantity(other.step_time_s, "s"), format_memory(other.memory_peak_bytes)
        actual = (time, peak, other.fits != "yes", cost if plan.run else None)
        yield (
            "slider",
            options,
            actual,
            (cell[0], cell[2], "OOM" in cell[-1], cell[4] if plan.run else None),
        )


def iter_edits(plan, _):
    """Check that `explore` changes a plan as every other what-if does, wherever that is valid."""
    for edits in _EDITS:
        with suppress(PlanError):
            yield "edit", edits, Variant(edits).apply(plan), apply_edits(plan, edits).plan


def iter_suggested_runs(plan, result):
    """Diagnose a step that takes twice its prediction, if the plan can be calibrated."""
    try:
        promises = list(iter_promises(plan, format_quantity(2 * result.step_time_s, "s")))
    except RehearsalError:
        return
    for each in promises:
        promised = pytest.approx(each.step_time_s)
        yield "suggested run", each.overrides, predict_as_printed(plan, each), promised


def check_proposals(seed):
    """Yield the kind and text of each proposal for a plan, and what it gave and promised."""
    tables = generate_plan(seed)[0]
    if is_benchmark(tables):
        return
    plan = load(tables)
    result = simulate(plan)
    costly_sources = [iter_suggested_runs] if seed % _DIAGNOSIS_PERIOD == 3 else []
    for source in (iter_limits, iter_findings, iter_sliders, iter_edits, *costly_sources):
        yield from source(plan, result)
    # Most generated plans fit, so the batch grows until there are remedies to check.
    for factor in (16, 256, 4096) if result.fits == "yes" else ():
        sizes = {
            "batch.micro": factor * plan.batch.micro,
            "batch.global": factor * plan.batch.global_,
        }
        try:
            larger = simulate(plan.replace(sizes))
        except RehearsalError:
            return
        if larger.fits != "yes":
            yield from iter_findings(plan.replace(sizes), larger)
            return


def main(seeds):
    counts, failed_seeds = Counter(), set()
    for seed in seeds:
        counts["plan", True] += not is_benchmark(generate_plan(seed)[0])
        try:
            for kind, text, actual, promised in check_proposals(seed):
                counts[kind, actual == promised] += 1
                if actual != promised:
                    failed_seeds.add(seed)
                    sys.stdout.write(f"seed {seed}: {text}: {actual}, not {promised}\n")
        except RehearsalError as error:
            failed_seeds.add(seed)
            sys.stdout.write(f"seed {seed}: {error}\n")
        sys.stdout.flush()
    for kind in dict.fromkeys(kind for kind, _ in counts):
        sys.stdout.write(f"{kind}: {counts[kind, True]} right, {counts[kind, False]} wrong\n")
    sys.stdout.write(f"{len(failed_seeds)} plans failed\n")
    return int(bool(failed_seeds))


if __name__ == "__main__":
    sys.exit(main(parse_seeds(__doc__)))
