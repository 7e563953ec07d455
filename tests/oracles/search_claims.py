"""Check the findings of generated searches and comparisons against their rows.

Every screen has an answer, a reason and a next step. A finding's figures are those of the rows that
it names, and its overrides give the plan whose figures it promises.

Usage: python -m tests.oracles.search_claims FIRST STOP
"""

# ruff: noqa: T201 - a script

import re
import sys
import traceback
from collections import ChainMap
from math import isclose

from rehearsal import simulate
from rehearsal.simulator.analyses.search import HardwareSearch
from rehearsal.simulator.output.reporting.labels import COMPONENT_LABELS
from rehearsal.units import parse_quantity
from tests.oracles.arguments import parse_seeds
from tests.oracles.generated_questions import generate_comparison, generate_search

EXACT = 1e-6
ROUNDING = 0.006  # of a cell with three digits
ANSWERS = {"verdict", "threshold", "best", "change", "scaling"}
RANGES = {
    "step_time_s": ("interval_low_s", "interval_high_s"),
    "duration_s": ("duration_low_s", "duration_high_s"),
    "cost_usd": ("cost_low_usd", "cost_high_usd"),
}
# What each objective minimizes, given a row.
OBJECTIVES = {
    "time": lambda row: 1 / get_throughput(row),
    "throughput": lambda row: row["devices"] / get_throughput(row),
    "devices": lambda row: row["devices"],
    "days": lambda row: row["duration_s"],
    "money": lambda row: row["cost_usd"],
    "energy": lambda row: row["energy_j"],
}


class Report:
    """The title and the rows of a printed report."""

    def __init__(self, text):
        self.text = text
        self.title, *others = text.split("\n\n")
        # A label is indented by two spaces. A table's first heading is empty, and so is wider.
        tables = [block for block in others if not re.match(r"  [a-z-]", block)]
        blocks = [_read_rows(table.splitlines()) for table in tables]
        # A table that is too wide continues in another block, which repeats the rows' numbers.
        self.num_tables = len({tuple(row.get("") for row in block) for block in blocks})
        self.rows = [dict(ChainMap(*parts)) for parts in zip(*blocks, strict=False)]


def _read_rows(lines):
    """Cut lines where all have two spaces, and return each row's cells by heading."""
    width = max(map(len, lines))
    columns = zip(*(line.ljust(width) for line in lines), strict=True)
    mask = "".join(" " if set(characters) == {" "} else "x" for characters in columns)
    spans = [match.span() for match in re.finditer("x+(?: x+)*", mask)]
    headings, *rows = ([line[start:end].strip() for start, end in spans] for line in lines)
    return [dict(zip(headings, row, strict=True)) for row in rows]


def read_number(cell):
    """Return a time, an energy, a price or a count in base units."""
    text = re.sub(r"[$,+]|about |^-", "", cell)
    unit = "J" if text.endswith(("Wh", "J")) else "s" if " " in text else "1"
    return parse_quantity(text, unit) * (-1 if cell.startswith("-") else 1)


def get_throughput(row):
    return row.get("tokens_per_s") or row["samples_per_s"]


def select(findings, *kinds):
    return [finding for finding in findings if finding.kind in kinds]


def check_form(result, findings, *, has_reason=True):
    """Assert that a screen has an answer, its reason and a next step, and fits a terminal."""
    report = Report(result.text())
    assert report.num_tables <= 1
    assert max(map(len, report.text.splitlines())) <= 100
    assert "None" not in report.text
    shown = {finding.kind for finding in findings if finding.is_relevant}
    assert shown & ANSWERS
    assert "next step" in shown
    assert "reason" in shown or not has_reason
    assert all(0 <= row < len(result.rows) for finding in findings for row in finding.rows)
    return report


def check_search(result, findings=None):
    """Assert that the rows of a search support its findings, or some altered ones."""
    findings = findings or result.findings
    report = check_form(result, findings)
    rows = result.rows
    search = result
    ranked = [row for row in rows if row["rank"]]
    if isinstance(result, HardwareSearch):
        search = result.ranked[0].search if result.ranked else None
        ranked = [row for row in ranked if not row["excluded"]]
    for finding in findings:
        check_promise(finding)
    if result.best is None:
        assert not ranked
        assert not select(findings, "best", "yours")
        return
    rate = OBJECTIVES[search.request.objective]
    (best,) = select(findings, "best")
    _check_best(best, rows, report.rows[0])
    assert all(rate(best.figures) <= rate(row) * (1 + EXACT) for row in ranked)
    for finding in select(findings, "runner-up", "yours"):
        _check_rival(finding, best, rows, rate)
    for finding in select(findings, "reason"):
        _check_reason(finding, _list_points(result))
    for finding in select(findings, "budget"):
        for index in finding.rows:
            _check_figures(finding.figures, rows[index])
    for finding in select(findings, "option"):
        _check_option(finding, search.request.objective)
    for finding in select(findings, "scaling"):
        if finding.key == "cluster.groups" and finding.figures:
            gain = finding.figures["step_time_s"] / best.figures["step_time_s"]
            assert isclose(finding.figures["ratio"], gain, rel_tol=EXACT)


def _list_points(result):
    """Return the point of each row."""
    if isinstance(result, HardwareSearch):
        return [each.point for each in result.results if each.point]
    return result.points


def _check_figures(figures, row):
    for key, value in figures.items():
        assert isclose(value, row[key], rel_tol=EXACT), key


def _check_best(best, rows, printed):
    figures = best.figures
    assert best.overrides
    assert best.effect.step_time_s == figures["step_time_s"]
    assert isclose(read_number(printed["step"]), figures["step_time_s"], rel_tol=ROUNDING)
    ((key, (low, high)),) = (item for item in RANGES.items() if item[1][0] in figures)
    assert figures[low] <= figures[key] <= figures[high]
    for index in best.rows:  # a node count between the swept ones has no row
        assert rows[index].get("is_best", rows[index]["rank"] == 1)
        _check_figures(figures, rows[index])


def _check_rival(finding, best, rows, rate):
    if finding.kind == "yours":
        assert rows[finding.rows[-1]]["is_own"]
    if "ratio" not in finding.figures or len(finding.rows) < 2:
        return
    if (
        finding.rows[:1] != best.rows or "ratio_low" in finding.figures
    ):  # between two curves, at one value of their key
        faster, slower = sorted(rate(rows[index]) for index in finding.rows)
        assert isclose(finding.figures["ratio"], slower / faster, rel_tol=EXACT)
        return
    winner, rival = finding.rows
    # A search of layouts compares steps, although the batch of another node count may differ.
    values = [rate(rows[index]) for index in (winner, rival)]
    if rate is OBJECTIVES["time"] and "is_best" not in rows[winner]:
        values = [rows[index]["step_time_s"] for index in (winner, rival)]
    assert isclose(finding.figures["ratio"], values[1] / values[0], rel_tol=EXACT)


def _check_reason(finding, points):
    """Check the times of a component, which are per step, per token or in GPU time per token."""
    figures = finding.figures
    metrics = [points[index].measures for index in finding.rows]
    if "rival_gpu_hours" in figures and metrics[1:]:
        for prefix, each in zip(("", "rival_"), metrics, strict=True):
            cost = figures[f"{prefix}gpu_hours"] * figures[f"{prefix}price_usd"]
            assert isclose(cost, each.run.cost_usd, rel_tol=EXACT)
    for name in COMPONENT_LABELS.keys() & figures.keys():
        if f"rival_{name}" in figures and metrics[1:]:
            assert figures[name] < figures[f"rival_{name}"]
            assert any(
                isclose(figures[name], own) and isclose(figures[f"rival_{name}"], other)
                for own, other in zip(*(_list_times(each, name) for each in metrics), strict=True)
            )
        elif len(metrics) == len(figures) == 1:
            assert figures[name] == getattr(metrics[0].breakdown, name)


def _list_times(metrics, component):
    time = getattr(metrics.breakdown, component)
    work = metrics.throughput * metrics.step_time_s
    return time, time / work, metrics.devices * time / work


def _check_option(finding, objective):
    """Check that an option's saving is that of its effect, where the effect has that figure."""
    if "saving" not in finding.figures:
        return
    assert finding.figures["saving"] > 0.09
    ratios = {"days": finding.effect.time_ratio, "money": finding.effect.cost_ratio}
    if ratio := ratios.get(objective):
        assert isclose(finding.figures["saving"], 1 - ratio, rel_tol=EXACT)


def check_promise(finding):
    """Assert that a finding's overrides give the figures and the verdict of its effect."""
    effect = finding.effect
    if not (finding.overrides and effect) or effect.is_estimate:
        return
    result = simulate(finding.apply())
    figures = {"step_time_s": result.step_time_s, "memory_peak_bytes": result.memory_peak_bytes}
    if effect.cost_usd:
        figures["cost_usd"] = result.cost.money
    for key, value in figures.items():
        promised = getattr(effect, key)
        assert promised is None or isclose(value, promised, rel_tol=EXACT), (finding, key, value)
    assert effect.status in {None, result.status}, finding
    assert effect.fits in {None, result.fits}, finding


def check_comparison(result, findings=None):
    """Assert the same of a comparison of two plans with equal batch sizes."""
    findings = findings or result.findings
    changes = select(findings, "change")
    report = check_form(result, findings, has_reason=bool(changes))
    if not changes:
        assert not report.rows
        return
    step, *run = (finding.figures for finding in changes)
    times = step["before_step_time_s"], step["after_step_time_s"]
    assert times == (result.before.step_time_s, result.after.step_time_s)
    assert isclose(times[0] + sum(row["step_time_s"] for row in result.rows), times[1])
    if "speedup" in step:
        assert step["speedup_low"] <= step["speedup"] <= step["speedup_high"]
        assert isclose(step["speedup"], times[0] / times[1], rel_tol=EXACT)
    else:
        assert isclose(*times, rel_tol=2 * ROUNDING)
    for figures in run:
        for side, total in zip(("before", "after"), result.to_json()["totals"], strict=True):
            assert isclose(figures[f"{side}_duration_s"], total["duration_s"])
            assert isclose(figures.get(f"{side}_cost_usd", 0), total["cost_usd"] or 0)
    for finding in select(findings, "reason"):
        _check_comparison_reason(finding, result)
    for finding in findings:
        check_promise(finding)


def _check_comparison_reason(finding, result):
    rows = result.rows
    for name, value in finding.figures.items():
        if finding.rows:  # the keys with the largest effect, to within a tenth
            assert value in {rows[index][name] for index in finding.rows}
            leading = [n for n, row in enumerate(rows) if 1.1 * abs(row[name]) > abs(value)]
            assert sorted(finding.rows) == leading
            assert abs(value) == max(abs(row[name]) for row in rows)
        else:
            side, _, component = name.partition("_")
            assert value == getattr(getattr(result, side), component)


CHECKS = {generate_search: check_search, generate_comparison: check_comparison}

if __name__ == "__main__":
    seeds = parse_seeds(__doc__)
    num_failed = 0
    num_applied = 0
    for generate, check in CHECKS.items():
        for seed in seeds:
            answer = generate(seed)
            num_applied += sum(bool(each.overrides and each.effect) for each in answer.findings)
            try:
                check(answer)
            except Exception:  # noqa: BLE001 - report every seed
                num_failed += 1
                print(f"seed {seed}: {traceback.format_exc()}{answer.text()}\n", flush=True)
    print(f"{num_failed} of {len(CHECKS) * len(seeds)} answers are false; {num_applied} proposals")
    sys.exit(int(num_failed > 0))
