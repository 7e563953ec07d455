"""Generate sweeps, and check each claim of their conclusions against the printed table.

Usage: python -m tests.oracles.sweep_claims FIRST STOP
"""

# ruff: noqa: T201 - a script

import re
import sys
import tomllib
from html import unescape
from itertools import pairwise, product
from math import isclose, log, log2
from pathlib import Path
from random import Random
from statistics import fmean

from rehearsal import scale
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting import key_words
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
ROUNDING = 0.015  # of a ratio of two cells with three digits, itself with three digits
EFFICIENCY_ROUNDING = 0.03  # an efficiency of a few percent has only two digits
HEADINGS = {"peak memory": "memory", "exposed communication": "comm"}
PHRASES = dict(tomllib.loads(Path(key_words.__file__).with_suffix(".toml").read_text()).values())
SEPARATOR = r", (?![^(]*\))| and "
RANGE = r"(?: \(likely range: (?P<low>.+?) to (?P<high>.+?)\))?"
BEST = re.compile(
    r"(?:At (?P<size>.+?), the|Among those that fit, the|The) [\w ]+? is "
    r"(?:(?P<best>lowest|highest) with (?P<names>.+?): )?"
    rf"(?P<value>\$?[\d.,]+%?(?: \w+)?(?:/s)?){RANGE}(?P<all>, within 1 % for every setting)?"
    r"(?:, but scaling stops paying beyond (?P<limit>.+?))?\.(?: |$)"
)
RIVAL = re.compile(
    r"(?:(?:The )?(?P<main>[^:]+) matters? most: )?"
    r"(?:(?:[Ww]ith|(?P<against>[Aa]gainst)) (?P<name>.+) it is (?P<figures>.+?)"
    rf"|[Ii]t is (?P<inverse>[\d.,]+ times as high) as with (?P<lower>.+?)){RANGE}"
    r"(?P<probable>, so .+ is probably faster)?\."
)
CURVES = re.compile(
    r"At every (?P<key>.+?), (?P<name>.+) is (?:faster|fastest|at least as fast as any other)\."
    r" Against (?P<rival>.+), it is (?:probably faster: )?(?P<leads>.+)\."
)
COIN_TOSS = re.compile(r" Against [^.]+, such a lead is a coin toss: .+")
FIGURE = re.compile(
    r"(?:(?P<ratio>[\d.,]+) times as high|(?P<value>.+?))(?: (?:at|for) (?P<place>.+))?"
)
# `threshold_laws.py` checks these sentences, whose figures are not in the table.
THRESHOLD = re.compile(
    r"(?:It fits|It is near or|Doubling|That changes again|That point is uncertain"
    r"|(?:[^.]|\.\S)* is (?:lower|higher) with )"
    r".*?\.(?: |$)"
)
THRESHOLD_HEADINGS = {"fits", "best", "stops paying"}
SCALING = re.compile(
    r"(?:Scaling stops paying beyond (?P<limit>.+?)(?: \(likely [^)]+\))?: with|With|It scales to)"
    r" (?P<after>.+?)"
    r"(?: it has|, with) (?P<gain>[\d.,]+) times the throughput(?: of (?P<before>.+?))?"
    rf"{RANGE}(?:, which is under 1\.5 per doubling)?"
    r"(?:, although the step from (?P<start>.+?) to (?P<end>.+?) gives only"
    r" (?P<dip>[\d.]+) times)?\.(?: The low end allows for [^.]+\.)?"
    r"(?: The largest loss comes from .+\.)?"
)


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


def read_label(phrase, key="nodes"):
    """Return the value in `2 nodes` or `micro-batch 2`, given the key's name in the title."""
    if phrase == f"no {key}":
        return "none"
    pattern = re.escape(PHRASES.get(key, f"{key} {{}}")).replace(r"\{\}", "(.+)")
    match = re.fullmatch(pattern.replace(r"\(s\)", "s?"), phrase)
    return {"on": "true", "off": "false"}.get(match[1], match[1]) if match else phrase


class PrintedSweep:
    """The cells of a report by their labels, read without the code that wrote it."""

    def __init__(self, sweep):
        title = " ".join(sweep.text().split("\n\n")[0].split())
        self.is_weak = "(weak scaling" in title
        self.quantity, keys = re.fullmatch(r"(?:.*: )?(.+?) by (.+?)(?: \(.*\))?", title).groups()
        self.quantity = self.quantity if self.quantity == "MFU" else self.quantity.lower()
        self.keys = re.split(", |(?<!link) and | and (?!NICs)", keys)
        headings, rows = read_table(sweep)
        num_down = len(self.keys) - 1
        if num_down:
            across = [
                h for h in headings[num_down:] if h not in {"sent/node/step", *THRESHOLD_HEADINGS}
            ]
            self.cells = {
                (*row[:num_down], read_label(heading, self.keys[-1])): read_number(cell)
                for row in rows
                for heading, cell in zip(across, row[num_down:], strict=False)
            }
        else:
            self.rows = {row[0]: dict(zip(headings, row, strict=True)) for row in rows}
            self.rows = {label: row for label, row in self.rows.items() if not row.get("status")}
            heading = HEADINGS.get(self.quantity, self.quantity)
            self.cells = {(row[0],): None for row in rows}
            self.cells |= {(k,): read_number(row[heading]) for k, row in self.rows.items()}
        self.labels = [[*dict.fromkeys(labels)] for labels in zip(*self.cells, strict=True)]

    def find_named(self, part):
        """Return the key's index and the labels that a phrase such as `TP 1 or 2` names."""
        text, _, tail = re.sub(r" or (more|less)(.*)$", r"\2|\1", part).partition("|")
        phrases = re.split(r", (?![^(]*\))| or ", text)
        for index, labels in enumerate(self.labels):
            named = [read_label(phrase, self.keys[index]) for phrase in phrases]
            if {*named} <= {*labels}:
                place = labels.index(named[0])
                return index, {"more": labels[place:], "less": labels[: place + 1]}.get(tail, named)
        raise AssertionError(f"the table has no row or column for {part!r}")

    def get_line(self, index, position):
        cells = {
            k: self.cells[*position[:index], k, *position[index + 1 :]] for k in self.labels[index]
        }
        return {label: value for label, value in cells.items() if value is not None}

    def measure_effect(self, index):
        lines = [[*filter(None, self.get_line(index, each).values())] for each in self.cells]
        return fmean(log(max(line) / min(line)) if line else 0 for line in lines)


def assert_close(claim, figure, tolerance=ROUNDING):
    assert isclose(claim, figure, rel_tol=tolerance, abs_tol=1e-3 * (figure < 0.1)), (claim, figure)


def assert_within_range(match, value):
    if match["low"]:
        assert read_number(match["low"]) <= value <= read_number(match["high"])


def list_gains_per_doubling(rates):
    """Return the speedup per doubling after each node count, given the throughputs."""
    return {a: (rates[b] / rates[a]) ** (1 / log2(int(b) / int(a))) for a, b in pairwise(rates)}


def check_limit(rates, limit):
    gains, values = [*list_gains_per_doubling(rates).values()], [*rates.values()]
    place = [*rates].index(read_label(limit))
    for gain, rate in zip(gains[place:], values[place + 1 :], strict=True):
        assert gain < 1.5 * (1 + ROUNDING) or rate < values[place] * (1 + ROUNDING)
    assert place == 0 or gains[place - 1] > 1.5 * (1 - ROUNDING)


def read_rate(row, nodes):
    """Return a figure that is proportional to a row's throughput, from its most exact cell."""
    rate = read_number(row.get("tokens/s") or row.get("samples/s", ""))
    return rate or read_number(row["efficiency"]) * int(nodes)


def check_scaling(table, match):
    rates = {nodes: read_rate(row, nodes) for nodes, row in table.rows.items()}
    before, after = (
        read_label(each) for each in (match["limit"] or match["before"], match["after"])
    )
    assert_close(read_number(match["gain"]), rates[after] / rates[before], EFFICIENCY_ROUNDING)
    assert_within_range(match, read_number(match["gain"]))
    gains = list_gains_per_doubling(rates)
    if match["limit"]:
        check_limit(rates, match["limit"])
    elif match["dip"]:
        start, end = read_label(match["start"]), read_label(match["end"])
        assert_close(float(match["dip"]), rates[end] / rates[start], EFFICIENCY_ROUNDING)
        assert gains[start] < 1.5 * (1 + ROUNDING)
    else:
        assert after == [*rates][-1]
        assert min(gains.values()) > 1.5 * (1 - ROUNDING)


def check_best(table, match, rest):
    scope, value = [*table.labels], read_number(match["value"])
    if match["size"]:
        size, scope[size] = table.find_named(match["size"])
    cells = [cell for each in product(*scope) if (cell := table.cells[each]) is not None]
    assert value in cells
    assert_within_range(match, value)
    if match["best"]:
        assert value == {"lowest": min, "highest": max}[match["best"]](cells)
        names = re.sub(r"(\d nodes?) of ", r"\1 and ", match["names"])
        for part in re.split(" and " if " or " in names else SEPARATOR, names):
            index, scope[index] = table.find_named(part)
    winners = [*product(*scope)]
    for position in winners:
        assert_close(value, table.cells[position], 0.01 + ROUNDING)
    if match["limit"]:
        exponent = -1 if table.quantity in {"step time", "duration"} else 1
        grows = table.quantity == "efficiency" or (table.is_weak and table.quantity == "step time")
        lines = [table.get_line(size, each) for each in winners if table.cells[each] == value]
        check_limit({k: v**exponent * int(k) ** grows for k, v in lines[0].items()}, match["limit"])
    if rest:
        check_rival(table, RIVAL.fullmatch(rest), [w for w in winners if table.cells[w] == value])


def check_rival(table, match, winners):
    name = match["name"] or match["lower"]
    index, (label,) = table.find_named(name)
    for text in (match["figures"] or match["inverse"]).split(", and "):
        figure, positions = FIGURE.fullmatch(text), winners
        place = re.sub(r"(\d nodes?) of ", r"\1, ", figure["place"] or "")
        for part in filter(None, re.split(r", (?![^(]*\))", place)):
            other, (moved,) = table.find_named(part)
            positions = [(*each[:other], moved, *each[other + 1 :]) for each in positions]
        value, ratio = table.cells[positions[0]], read_number(figure["ratio"] or "1")
        claim = value / ratio if match["inverse"] or match["against"] else value * ratio
        claim = read_number(figure["value"]) if figure["value"] else claim
        rivals = [table.get_line(index, position).get(label, 0) for position in positions]
        assert_close(claim, min(rivals, key=lambda rival: abs(rival - claim)))
    assert_within_range(match, ratio)
    if match["probable"]:
        assert read_number(match["low"]) <= 1 < ratio
    if main := match["main"]:
        assert main == table.keys[index]
        others = [
            i for i, key in enumerate(table.keys) if key != "nodes" or table.quantity == "cost"
        ]
        assert table.measure_effect(index) > max(map(table.measure_effect, others)) - ROUNDING


def check_curves(table, match):
    index = table.keys.index(match["key"])
    exponent = 1 if table.quantity in {"step time", "duration"} else -1

    def read_times(name):
        position = [labels[0] for labels in table.labels]
        for part in re.split(r", (?![^(]*\))", re.sub(r"(\d nodes?) of ", r"\1, ", name)):
            other, (position[other],) = table.find_named(part)
        return {k: value**exponent for k, value in table.get_line(index, position).items()}

    times, rival = read_times(match["name"]), read_times(match["rival"])
    for position, value in table.cells.items():
        assert value is None or times[position[index]] <= value**exponent * (1.01 + ROUNDING)
    for text in match["leads"].split(", and "):
        lead = re.fullmatch(rf"(?P<ratio>\S+) times(?: as fast)? at (?P<label>.+?){RANGE}", text)
        assert_close(read_number(lead["ratio"]), rival[lead["label"]] / times[lead["label"]])
        assert_within_range(lead, read_number(lead["ratio"]))


def check_explanations(sweep):
    """Assert that the screen has each legend, and the reason of each invalid point."""
    text = " ".join(sweep.text().split())
    without_numbers = re.sub(r"\d[\d,.]*", "", text)
    for point in sweep.points:
        for reason in filter(None, point.reason.split(" | ")):
            assert re.sub(r"\d[\d,.]*|; .*", "", reason).rstrip(".") in without_numbers, reason
    headings, rows = read_table(sweep)
    if any(cell.endswith("*") for row in rows for cell in row):
        assert "* Close to OOM" in text
    if "efficiency" in headings and any(point.is_feasible for point in sweep.points):
        assert "is relative to" in text


def check_sweep(sweep):
    """Assert the form of a sweep's report, and that its table bears out its conclusion."""
    text, table = sweep.text(), PrintedSweep(sweep)
    conclusion = " ".join(text.split("\n\n")[1].split())
    assert conclusion == sweep.answer
    assert max(map(len, text.splitlines())) <= 100
    assert "None" not in text
    check_explanations(sweep)
    conclusion, num_coin_tosses = COIN_TOSS.subn("", conclusion)
    assert not num_coin_tosses or "scheme" in table.keys
    if conclusion.startswith(tie := "The curves are within 5 % of each other. "):
        assert min(map(table.measure_effect, range(len(table.keys)))) < 0.05 + ROUNDING
        conclusion = conclusion.removeprefix(tie)
    while match := THRESHOLD.match(conclusion):
        assert sweep.thresholds or "Doubling" in match[0]
        conclusion = conclusion[match.end() :]
    if not conclusion:
        return
    if conclusion.startswith("No point"):
        assert {*table.cells.values()} == {None}
    elif match := CURVES.fullmatch(conclusion):
        check_curves(table, match)
    elif match := SCALING.fullmatch(conclusion):
        check_scaling(table, match)
    else:
        match = BEST.match(conclusion)
        check_best(table, match, conclusion[match.end() :])


if __name__ == "__main__":
    seeds = parse_seeds(__doc__)
    num_failed = 0
    for seed in seeds:
        result = generate_sweep(seed)
        try:
            check_sweep(result)
        except Exception as error:  # noqa: BLE001 - the run goes on
            num_failed += 1
            print(f"seed {seed}: {error!r}\n{result.text()}\n", flush=True)
    print(f"{num_failed} of {len(seeds)} sweeps have a false claim")
    sys.exit(int(num_failed > 0))
