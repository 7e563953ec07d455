"""Generate sweeps, and check their findings against their rows and against single predictions.

* The `rows` and `figures` of each answer are those of the result's rows, and its text shows them.
* The screen has the answer, its reason, a next step, and why each row cannot run.
* The plan that a finding proposes has the effect that the finding promises.

Usage: python -m tests.oracles.sweep_claims FIRST STOP
"""

# ruff: noqa: T201 - a script

import json
import re
import sys
from collections import Counter
from html import unescape
from itertools import pairwise
from math import isclose, log, log2
from random import Random
from statistics import fmean

from rehearsal import scale, simulate
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.findings import KINDS
from rehearsal.units import UnitError, parse_quantity
from tests.oracles.arguments import parse_seeds
from tests.oracles.generated_questions import VALUES, draw_plan

SWEPT_VALUES = VALUES | {
    "cluster.nodes": [1, 2, 4, 8],
    "cluster.network.topology": ["switch", "ring", "wheel"],
    "synchronization.scheme": ["all-reduce", "parameter-server", "local-sgd"],
    "cluster.network.bandwidth": ["1 Gbit/s", "100 Gbit/s", "800 Gbit/s", "1600 Gbit/s"],
    "parallelism.zero": [0, 1, 3],
    "parallelism.tensor": [1, 2],
    "batch.global": [16, 64],
    "model.name": ["llama3.2-1b", "qwen3-4b"],
    "training.precision": ["bf16", "fp32"],
    "run.node_mtbf": ["1 d", "100 d"],
    ("cluster.network.link", "nics_per_node"): [("roce-100", 2), ("infiniband-hdr", 1)],
}
NODES = "cluster.nodes"
TIE = 0.0101
EXACT = 1e-9
ROUNDING = 0.006  # of a figure with three digits
ESTIMATE_ERROR = 0.1  # of an effect that is said to be estimated
# The key in the rows of each quantity that a title can name, and whether more of it is better.
QUANTITIES = {
    "step time": ("step_time_s", False),
    "tokens/s": ("tokens_per_s", True),
    "samples/s": ("samples_per_s", True),
    "efficiency": ("efficiency", True),
    "mfu": ("mfu", True),
    "mean staleness": ("staleness", False),
    "peak memory": ("memory_peak_bytes", False),
    "goodput": ("goodput", True),
    "duration": ("duration_s", False),
    "cost": ("cost_usd", False),
    "energy": ("energy_j", False),
}
TOTALS = {"cost_usd", "energy_j"}
NUMBER = re.compile(r"(?<![\w.])\$?(\d[\d,]*(?:\.(\d+))?)(%| [A-Za-z/]+)?")
COUNTS = {" M": 1e6, " B": 1e9, " T": 1e12, "%": 0.01}


def generate_sweep(seed):
    """Return a sweep over one to three keys, in which some point has a prediction."""
    rng = Random(f"{seed} sweep")
    while True:
        keys = rng.sample([*SWEPT_VALUES], 1 + seed % 3)
        if rng.random() < 0.4 and "cluster.nodes" not in keys:
            keys[-1] = "cluster.nodes"
        over = {key: SWEPT_VALUES[key][: 3 if keys[2:] else None] for key in keys}
        options = {
            "weak": "cluster.nodes" in keys and rng.random() < 0.5,
            "show": rng.choice([None] * 8 + ["memory", "mfu", "throughput", "cost"]),
        }
        try:
            sweep = scale(draw_plan(rng), over, **options)
        except RehearsalError:
            continue
        if any(point.measures for point in sweep.points):
            return sweep


def read_table(result):
    """Return the headings and rows of a result's HTML, with repeated labels filled in."""
    headings, *rows = (
        [
            unescape(cell).replace("<br>", " ")
            for cell in re.findall("<t[hd][^>]*>(.*?)</t[hd]>", row)
        ]
        for row in re.findall("<tr>(.*?)</tr>", re.sub("</?span>", "", result._repr_html_()))
    )
    for above, row in pairwise(rows):
        start = next(index for index, cell in enumerate(row) if cell)
        row[:start] = above[:start]
    return headings, rows


def read_number(text):
    """Return a cell's value in base units; None for `OOM` and the like."""
    text = re.sub(r"[$,*]| (tokens|samples)/s| \(\d+…\d+\)", "", text)
    for unit in ("1", "s", "B", "B/s", "J"):
        try:
            return parse_quantity(text, unit)
        except UnitError:
            continue
    return None


def is_shown(value, text):
    """Return whether a text has a number that is a value, rounded to its last digit."""
    for digits, decimals, suffix in NUMBER.findall(text):
        number = float(digits.replace(",", ""))
        for unit in (1, COUNTS.get(suffix), suffix and read_number(f"1{suffix}")):
            rounding = 0.51 * 10 ** -len(decimals)
            if unit and isclose(value / unit, number, rel_tol=ROUNDING, abs_tol=rounding):
                return True
    return False


def flatten(text):
    return " ".join(text.split())


class Claims:
    """The rows of a sweep, and the checks of what its findings say about them."""

    def __init__(self, sweep):
        self.rows = sweep.to_json()["points"]
        self.points = sweep.points
        self.groups = [
            g for g in sweep.key_groups if len({self.label(r, g) for r in self.rows}) > 1
        ]
        label = re.fullmatch(r"(?:.*: )?(.+?) by .+", sweep.title)[1]
        self.key, self.is_more_better = QUANTITIES[label.lower()]
        self.running = [row for row in self.rows if self.get(row) is not None]

    @staticmethod
    def label(row, *groups):
        return tuple(repr(row["set"][key]) for group in groups for key in group)

    def get(self, row):
        return row[self.key] if row["status"] == "completed" else None

    def measure_lead(self, row, other):
        """Return how many times as good a row is as another."""
        ratio = (self.get(row) + EXACT**2) / (self.get(other) + EXACT**2)
        return ratio if self.is_more_better else 1 / ratio

    def select_peers(self, row, groups):
        """Return the rows that can run, and equal a row in some keys."""
        return [r for r in self.running if self.label(r, *groups) == self.label(row, *groups)]

    def list_differences(self, rows):
        return [g for g in self.groups if len({self.label(row, g) for row in rows}) > 1]

    def check(self, finding):
        for name, value in finding.figures.items():
            assert is_shown(value, finding.text), (name, value, finding.text)
        rows = [self.rows[index] for index in finding.rows]
        checks = {
            "verdict": self.check_verdict,
            "threshold": self.check_threshold,
            "best": self.check_best,
            "runner-up": self.check_rival,
            "change": self.check_rival,
            "scaling": self.check_scaling,
            "reason": self.check_reason,
        }
        checks[finding.kind](finding, rows)

    def check_verdict(self, finding, rows):
        """Check that nothing runs, that curves tie, or that a curve has no threshold."""
        if self.running and not rows:
            assert min(map(self.measure_effect, self.groups)) < log(1.05), finding

    def check_threshold(self, finding, rows):
        """Check the form only, since `threshold_laws.py` predicts the plans around a threshold."""
        if not finding.figures:  # another curve has one
            return
        value = finding.figures["value"]
        assert finding.figures.get("low", value) <= value <= finding.figures.get("high", value)
        assert (finding.key,) in self.list_differences(rows)

    def check_best(self, finding, rows):
        if not finding.figures:  # a curve that is the best at each of its values
            for row in rows:
                for peer in self.select_peers(row, self.list_differences(rows)):
                    assert self.measure_lead(row, peer) >= 1 - TIE, (finding, peer)
            return
        best, *ties = rows
        value = finding.figures[self.key]
        assert value == self.get(best)
        assert finding.figures.get("low", value) <= value <= finding.figures.get("high", value)
        peers = self.running
        if (NODES,) in self.groups and self.groups[1:] and self.key not in TOTALS:
            assert best["set"][NODES] == max(row["set"][NODES] for row in self.running)
            peers = self.select_peers(best, [(NODES,)])
        assert all(self.measure_lead(best, peer) >= 1 for peer in peers), finding
        assert all(self.measure_lead(tie, best) >= 1 - TIE for tie in ties), finding
        assert isclose(simulate(finding.apply()).step_time_s, best["step_time_s"], rel_tol=EXACT)

    def check_rival(self, finding, rows):
        first, rival = rows
        lead = self.measure_lead(first, rival)
        assert lead >= 1 - TIE
        if "ratio" in finding.figures:
            self.check_ratio(finding, lead)
            is_open = round(finding.figures.get("ratio_low", 2), 2) <= 1
            assert is_open == any(word in finding.text for word in (" probably ", " may be "))
        elif finding.figures:
            assert finding.figures == {self.key: self.get(rival)}
        else:  # either will do
            assert lead <= 1.05

    @staticmethod
    def check_ratio(finding, expected):
        ratio = finding.figures["ratio"]
        assert isclose(ratio, expected, rel_tol=1e-6), (finding, expected)
        low = finding.figures.get("ratio_low", ratio)
        high = finding.figures.get("ratio_high", ratio)
        assert low * (1 - EXACT) <= ratio <= high * (1 + EXACT)

    def check_runner_up(self, best, finding):
        """Check that no row that differs from the best as the runner-up does lies between them."""
        first, rival = (self.rows[index] for index in finding.rows)
        (varied,) = self.list_differences([first, rival])
        for peer in self.select_peers(first, [group for group in self.groups if group != varied]):
            is_tie = self.rows.index(peer) in best.rows
            assert is_tie or self.measure_lead(rival, peer) >= 1, (finding, peer)

    def check_scaling(self, finding, rows):
        curve = self.select_peers(rows[0], [group for group in self.groups if group != (NODES,)])
        rates = {row["set"][NODES]: row["samples_per_s"] for row in curve}
        gains = {a: (rates[b] / rates[a]) ** (1 / log2(b / a)) for a, b in pairwise(rates)}
        if "ratio" in finding.figures:
            after, before = rows
            self.check_ratio(finding, after["samples_per_s"] / before["samples_per_s"])
            if "it scales to" in finding.text:
                assert after is curve[-1]
                assert min(gains.values()) >= 1.5
            return
        limit = rows[0]["set"][NODES]
        # Each doubling must give 1.5 times the throughput, so the limit has the best such score.
        scores = {nodes: rate / 1.5 ** log2(nodes) for nodes, rate in rates.items()}
        assert limit == max(scores, key=scores.get) != max(rates), (finding, scores)

    def check_reason(self, finding, rows):
        if not rows:  # the key that matters most
            free = [g for g in self.groups if g != (NODES,) or self.key in TOTALS]
            (main,) = (group for group in free if group[0] == finding.key)
            assert self.measure_effect(main) >= max(map(self.measure_effect, free)) - EXACT
        for name, value in finding.figures.items():
            index = finding.rows[name.startswith("rival_")]
            expected = self.read_figure(index, name.removeprefix("rival_"))
            assert isclose(value, expected, rel_tol=1e-6, abs_tol=1e-12), (name, value, expected)

    def read_figure(self, index, name):
        """Return a key of a row, or the time or the share of a component of its step."""
        row = self.rows[index]
        metrics = self.points[index].measures
        if name in row:
            return row[name]
        if name == "compute_mfu":
            return row["mfu"] * row["step_time_s"] / metrics.breakdown.compute_s
        if name.endswith("_share"):
            return getattr(metrics.breakdown, name.removesuffix("hare")) / row["step_time_s"]
        if name.endswith("_per_1000"):
            work = (row["tokens_per_s"] or row["samples_per_s"]) * row["step_time_s"]
            return 1000 * getattr(metrics.breakdown, name.removesuffix("_per_1000")) / work
        return getattr(metrics if name == "memory_capacity_bytes" else metrics.breakdown, name)

    def measure_effect(self, group):
        """Return the mean spread of the quantity along some keys, over all values of the others."""
        others = [other for other in self.groups if other != group]
        spreads = []
        for row in {self.label(row, *others): row for row in self.rows}.values():
            values = [*filter(None, map(self.get, self.select_peers(row, others)))]
            spreads.append(log(max(values) / min(values)) if values else 0)
        return fmean(spreads)


def check_explanations(sweep):
    """Assert that the screen has the answer, a reason, a next step, and explains its cells."""
    text = flatten(sweep.text())
    shown = [finding for finding in sweep.findings if finding.is_relevant]
    for finding in shown:
        assert flatten(finding.text) in text, finding
    kinds = {finding.kind for finding in shown}
    headings, rows = read_table(sweep)
    assert kinds & {"verdict", "threshold", "best", "scaling"}
    assert "next step" in kinds
    if any(point.is_feasible or point.status == "out_of_memory" for point in sweep.points):
        # Without a duration or a cost, a note says why.
        assert "reason" in kinds or "limited by" in headings or any(f.key == "run" for f in shown)
    for index, point in enumerate(sweep.points):
        explained = {each.key for each in shown if each.kind == "invalid" and index in each.rows}
        assert explained == {issue.key for issue in point.issues}
        for issue in point.issues:
            assert any(issue.problem in each.text for each in sweep.findings), issue
    if any(cell.endswith("*") for row in rows for cell in row):
        assert "*: close to OOM" in text
    if "efficiency" in headings and any(point.is_feasible for point in sweep.points):
        assert "is relative to" in text


def check_effects(sweep):
    """Assert that each finding's plan has its promised effect; return how many have one."""
    promises = [finding for finding in sweep.findings if finding.overrides and finding.effect]
    for finding in promises:
        effect = finding.effect
        result = simulate(finding.apply())
        tolerance = ESTIMATE_ERROR if effect.is_estimate else 1e-6
        assert isclose(result.step_time_s, effect.step_time_s, rel_tol=tolerance), finding
        if effect.memory_peak_bytes:
            assert isclose(result.memory_peak_bytes, effect.memory_peak_bytes, rel_tol=1e-6), (
                finding
            )
        if effect.fits:
            assert (result.status, result.fits) == (effect.status, effect.fits), finding
        for point in (sweep.points[index] for index in finding.rows if not result.plan.run):
            ratio = result.step_time_s / point.measures.step_time_s
            assert isclose(ratio, effect.time_ratio, rel_tol=tolerance), finding
    return len(promises)


def check_sweep(sweep):
    """Assert a report's form, and that its rows bear out its answer, whose findings it returns."""
    text = sweep.text()
    assert max(map(len, text.splitlines())) <= 100
    assert "None" not in text
    json.dumps(sweep.to_json(), allow_nan=False)
    check_explanations(sweep)
    claims = Claims(sweep)
    cells = [read_number(cell) for row in read_table(sweep)[1] for cell in row]
    for row in claims.running:
        assert any(
            c is not None and isclose(c, claims.get(row), rel_tol=0.01, abs_tol=0.006)
            for c in cells
        )
    answers = [finding for finding in sweep.findings if KINDS[finding.kind] == "answer"]
    shown = [finding for finding in answers if finding.is_relevant]
    assert sweep.answer == "\n".join(f"{finding.kind}: {finding.text}" for finding in shown)
    for finding in answers:
        claims.check(finding)
    by_kind = {finding.kind: finding for finding in shown}
    if {"best", "runner-up"} <= {*by_kind} and by_kind["best"].figures:
        claims.check_runner_up(by_kind["best"], by_kind["runner-up"])
    stated = [each.figures["value"] for each in answers if "value" in each.figures]
    found = {threshold.value for threshold in sweep.thresholds}
    assert not stated or stated[0] in found
    return answers


if __name__ == "__main__":
    seeds = parse_seeds(__doc__)
    counts = Counter()
    num_failed = 0
    for seed in seeds:
        result = generate_sweep(seed)
        try:
            counts.update(finding.kind for finding in check_sweep(result))
            counts["effect"] += check_effects(result)
        except Exception as error:  # noqa: BLE001 - the run goes on
            num_failed += 1
            print(f"seed {seed}: {error!r}\n{result.text()}\n", flush=True)
    print(f"{num_failed} of {len(seeds)} sweeps have a false claim; checked: {dict(counts)}")
    sys.exit(int(num_failed > 0))
