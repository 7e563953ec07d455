"""Check the conclusions of generated searches and comparisons against their printed tables.

Usage: python -m tests.oracles.search_claims FIRST STOP
"""

# ruff: noqa: T201 - a script

import re
import sys
from collections import ChainMap
from math import isclose

from rehearsal.simulator.output.reporting.key_words import name_key, name_value
from rehearsal.units import parse_quantity
from tests.oracles.arguments import parse_seeds
from tests.oracles.generated_questions import VALUES, generate_comparison, generate_search

ROUNDING = 0.012  # of the ratio of two cells with three digits
INTERVAL = r" \(likely range: (.+?) to (.+?)\)"
WINNER = re.compile(
    r"The (?:(?P<best>[\w -]+?)(?: that fits safely)?(?: within the limits)?"
    r" is (?P<name>.+)|best rows.*? tie), at (?P<figures>[^;]+)"
    r"(?:; its budget is (?P<budgets>.+))?\."
)
BUDGET = re.compile(r"For (?:the winner|row 1), a budget of (?P<totals>.+?) \((?P<margin>\+\d+)%\)")
RIVAL = re.compile(
    r"With (?P<name>.+), the (?P<goal>[\w ]+) is"
    r" (?:(?P<percent>\d+) % higher|(?P<ratio>[\d.,]+) times as high|about the same)"
    r"(?:, so the winner is probably faster)?\."
)
CURVES = re.compile(r"At every (?P<key>.+?), (?P<name>.+) is (?:faster|fastest)\.")
LEADS = re.compile(r"Against (?P<name>.+), it is (?:probably faster: )?(?P<leads>.+)\.")
LEAD = re.compile(r"(?P<ratio>\S+) times(?: as fast)? at (?P<label>\S+)")
ONE_TYPE = re.compile(
    r"On the .+ alone, (?:no layout fits safely|the fastest is .+, at (?P<step>.+?) per step.*, so"
    r" (?:the other GPUs add (?P<gain>[\d,]+) % to the throughput|(?P<verdict>.+)))\."
)
STEP_CHANGE = re.compile(
    rf"The step goes from (.+) to (.+), which gives (\S+) times the samples/s{INTERVAL}"
    r"(?:, so it is probably (?:faster|slower))?\."
)
# The headings by which a row can be the best, in the order of their precedence.
GOALS = {
    "fastest": ("tokens/s", "samples/s", "step", "duration"),
    "cheapest": ("cost",),
    "smallest": ("GPUs",),
    "most efficient": ("tokens/s/GPU", "samples/s/GPU"),
    "most energy-efficient": ("energy",),
}
HEADINGS = {"step time": "step", "GPU count": "GPUs"}
HEADINGS |= {f"time per {item}": f"{item}s/s" for item in ("token", "sample")}
HEADINGS |= {f"GPU time per {item}": f"{item}s/s/GPU" for item in ("token", "sample")}


class Report:
    """The title, sentences, rows and notes of a printed report."""

    def __init__(self, text):
        self.text = text
        self.title, conclusion, *others = text.split("\n\n")
        self.sentences = re.split(r"(?<=\.) (?=[A-Z])", " ".join(conclusion.split()))
        tables = [block for block in others if re.search(r"\S  +\S", block)]
        blocks = [_read_rows(table.splitlines()) for table in tables]
        # A table that is too wide continues in another block, which repeats the rows' numbers.
        self.num_tables = len({tuple(row.get("") for row in block) for block in blocks})
        self.rows = [dict(ChainMap(*parts)) for parts in zip(*blocks, strict=False)]
        self.notes = "\n".join(block for block in others if block not in tables).splitlines()

    def check_form(self):
        assert len(self.sentences) <= 2
        assert self.num_tables <= 1
        assert max(map(len, self.text.splitlines())) <= 100
        assert "None" not in self.text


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


def _rate(row, heading):
    """Return a row's figure, or its inverse if more is better."""
    return read_number(row[heading]) ** (-1 if "/s" in heading else 1)


def check_search(text):
    """Assert that a search's report has the form, and that its table supports its conclusion."""
    report = Report(text)
    if one_type := ONE_TYPE.fullmatch(report.sentences[-1]):  # only on mixed GPUs
        report.sentences.pop()
        _check_one_type(one_type, report.rows[0])
    report.check_form()
    ranked = [
        row
        for row in report.rows
        if (row[""].isdecimal() and not row.get("excluded"))
        or (row[""] == "yours" and re.search("That is your|With your", " ".join(report.sentences)))
    ]
    first, *second = report.sentences
    if second and WINNER.fullmatch(second[0]):  # after a threshold, which `threshold_laws` checks
        first, second = second[0], []
    if first.startswith("No ") or " is missed " in first:
        assert not ranked
        return
    if claim := CURVES.fullmatch(first):
        _check_curves(claim, LEADS.fullmatch(second[0]), ranked)
        return
    claim, best = WINNER.fullmatch(first), ranked[0]
    _check_figures(claim["figures"], best)
    _check_budget(claim["budgets"], " ".join(" ".join(report.notes).split()), best)
    if claim["name"]:
        _check_name(claim["name"], best)
        # A search for the shortest run states no step.
        headings = [h for h in GOALS[claim["best"]] if h != "step" or "per step" in first]
        heading = next(heading for heading in headings if heading in best)
        assert _rate(best, heading) == min(_rate(row, heading) for row in ranked)
    else:
        assert best["step"] == ranked[1]["step"]
    if second == ["That is your layout."]:
        assert best[""] == "yours"
    elif second and not second[0].startswith("Your layout "):
        _check_rival(RIVAL.fullmatch(second[0]), best, ranked)


def _check_one_type(claim, best):
    if not claim["step"]:
        return
    gain = read_number(claim["step"]) / read_number(best["step"])
    if claim["gain"]:
        assert isclose(gain, 1 + read_number(claim["gain"]) / 100, rel_tol=0.005 + ROUNDING)
    elif "hardly" in claim["verdict"]:
        assert 1 - ROUNDING < gain < 1.05 + ROUNDING
    else:
        assert gain < 1 + ROUNDING


def _check_curves(claim, rival, ranked):
    """Check that the named curve leads at every value of a key, and by the stated ratios."""

    def read_times(name):
        rows = [row for row in ranked if _split_phrases(name) <= {*_name_cells(row).values()}]
        return {row[claim["key"]]: read_number(row["step"]) for row in rows}

    times = read_times(claim["name"])
    for row in ranked:
        assert times[row[claim["key"]]] <= read_number(row["step"]) * (1 + ROUNDING)
    rival_times = read_times(rival["name"])
    for text in re.sub(INTERVAL, "", rival["leads"]).split(", and "):
        ratio, label = LEAD.fullmatch(text).groups()
        assert isclose(read_number(ratio), rival_times[label] / times[label], rel_tol=ROUNDING)


def _check_figures(figures, row):
    ((value, low, high),) = re.findall(rf"(?:^|, | and )((?:(?!, | and ).)+?){INTERVAL}", figures)
    assert read_number(low) <= read_number(value.removesuffix(" per step")) <= read_number(high)
    for figure in re.split(", | and ", re.sub(INTERVAL, "", figures)):
        cell, unit = re.fullmatch(r"(.+?)(?: (per step|GPUs|\w+s/s(?:/GPU)?))?", figure).groups()
        heading = "step" if unit == "per step" else unit
        assert cell in ([row[heading]] if unit else map(row.get, ("duration", "cost", "energy")))


def _check_budget(limited, notes, row):
    """Check that the winner of a run has a budget, and that it agrees with its row."""
    if limited:
        cells = [row[heading] for heading in ("duration budget", "cost budget") if heading in row]
        assert cells
        assert {*cells} <= {*limited.split(" and ")}
    elif "duration" in row:
        claim = BUDGET.search(notes)
        assert row.get("budget") in {None, f"{claim['margin']}%"}
        factor = 1 + int(claim["margin"]) / 100
        for total, heading in zip(
            claim["totals"].split(" and "), ("duration", "cost"), strict=False
        ):
            expected = factor * read_number(row[heading])
            cents = 0.01 * factor if heading == "cost" else 0
            assert isclose(read_number(total), expected, rel_tol=0.005 + ROUNDING, abs_tol=cents)


def _check_name(name, row):
    if not re.match(r"[TPCDE]P \d|one GPU", name):
        assert _split_phrases(name) <= {*_name_cells(row).values()}
        return
    sizes = dict(re.findall(r"([TPCDE]P) (\d+)", name.partition(" with ")[0]))
    assert sizes == {h: cell for h, cell in row.items() if re.fullmatch(".P", h) and cell != "1"}


def _split_phrases(name):
    return {*re.split(r", |(?<=node) of |(?<=nodes) of ", name)}


def _name_cells(row):
    """Return the phrase for each swept value of a row, by its key."""
    cells = {key: row[name_key(key)] for key in VALUES if name_key(key) in row}
    return {key: name_value(key, 1 if cell == "1" else cell) for key, cell in cells.items()}


def _check_rival(claim, best, ranked):
    if claim["name"] == "your layout":
        rival = next(row for row in ranked if row[""] == "yours")
    else:  # the best row with the named values
        named = _split_phrases(claim["name"])
        rival = next(row for row in ranked if named <= {*_name_cells(row).values()})
    heading = HEADINGS.get(claim["goal"], claim["goal"])
    ratio = _rate(rival, heading) / _rate(best, heading)
    rounding = ROUNDING + (0.01 / _rate(best, heading) if heading == "cost" else 0)  # to cents
    if claim["ratio"]:
        assert isclose(ratio, read_number(claim["ratio"]), abs_tol=0.05 + rounding * ratio)
    else:
        assert isclose(ratio, 1 + int(claim["percent"] or 0) / 100, rel_tol=0.005 + rounding)


def check_comparison(text):
    """Assert the same of a comparison of two plans with equal batch sizes."""
    report = Report(text)
    report.check_form()
    first, *second = report.sentences
    if not report.rows:
        assert first.startswith("The plans do not differ")
        return
    before, *changes, after = report.rows
    if claim := STEP_CHANGE.fullmatch(first):
        assert claim.groups()[:2] == (before["step"], after["step"])
        speedup, low, high = map(read_number, claim.groups()[2:])
        assert low <= speedup <= high
        ratio = read_number(before["step"]) / read_number(after["step"])
        assert isclose(speedup, ratio, rel_tol=ROUNDING)
    else:
        assert first == f"The step stays at {before['step']}."
        assert before["step"] == after["step"]
    for sentence in second:
        if claim := re.fullmatch(r"The change of (.+) has the largest effect\.", sentence):
            largest = max(changes, key=lambda row: abs(read_number(row["step"] or "0")))
            assert largest[""].split()[0] == re.split(", | and ", claim[1])[0]
        else:
            runs = re.fullmatch(r"The run goes from (.+) to (.+)\.", sentence).groups()
            for run, row in zip(runs, (before, after), strict=True):
                assert run.split(" and ")[0] == row["duration"]
                assert run.split(" and ")[1:] in ([], [row.get("cost")])


CHECKS = {generate_search: check_search, generate_comparison: check_comparison}

if __name__ == "__main__":
    seeds = parse_seeds(__doc__)
    num_failed = 0
    for generate, check in CHECKS.items():
        for seed in seeds:
            output = generate(seed).text()
            try:
                check(output)
            except Exception as error:  # noqa: BLE001 - report every seed
                num_failed += 1
                print(f"seed {seed}: {error!r}\n{output}\n")
    print(f"{num_failed} of {len(CHECKS) * len(seeds)} conclusions are false")
    sys.exit(int(num_failed > 0))
