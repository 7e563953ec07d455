"""The figures by which twin experiments judge calibration, and their targets."""

from collections import defaultdict
from statistics import fmean, median

from tests.twins.sites import REPORTED_AS
from tests.twins.twin import MODES

MAX_OWN_MOVE = 0.01
MIN_COVERAGE = 0.85
WORSE_BY, MAX_WORSE_SHARE = 0.10, 0.03
MAX_MEDIAN_ERROR = 0.045  # other jobs get only about nine tenths of what a lone run shows
MIN_FIRST_SHARE = 0.80
_MEASURED_MODES = [mode for mode in MODES if mode != "own"]


def compute_figures(records, mode):
    """Return the figures of one mode over some twins; empty if none was calibrated."""
    results = [(r["cause"], r[mode]) for r in records if "jobs" in r.get(mode, ())]
    jobs = [job for _, result in results for job in result["jobs"].values()]
    if not jobs:
        return {}
    return {
        "twins": len(results),
        "before": median(abs(job["before"]) for job in jobs),
        "after": median(abs(job["after"]) for job in jobs),
        "largest": max(abs(job["after"]) for job in jobs),
        "held": fmean(job["interval"][0] <= 0 <= job["interval"][1] for job in jobs),
        "width": median(job["interval"][1] - job["interval"][0] for job in jobs),
        "worse": fmean(abs(job["after"]) > abs(job["before"]) + WORSE_BY for job in jobs),
        "first": fmean(REPORTED_AS.get(cause, cause) == r["first_cause"] for cause, r in results),
    }


def group_by(records, key):
    groups = defaultdict(list)
    for record in records:
        groups[record[key]].append(record)
    return dict(sorted(groups.items()))


def check_targets(records):
    """Yield a description of each target that applies to the records, and whether it is met."""
    if own := compute_figures(records, "own"):
        move = own["largest"]
        yield f"own: largest move {move:.1%}, at most {MAX_OWN_MOVE:.0%}", move <= MAX_OWN_MOVE
    for mode in _MEASURED_MODES:
        if not (figures := compute_figures(records, mode)):
            continue
        held, cause = min(
            (of_cause["held"], cause)
            for cause, group in group_by(records, "cause").items()
            if (of_cause := compute_figures(group, mode))
        )
        text = f"{mode}: intervals hold {held:.0%} for {cause}, at least {MIN_COVERAGE:.0%}"
        yield text, held >= MIN_COVERAGE
        worse = figures["worse"]
        text = f"{mode}: {worse:.1%} are over 10 points worse, at most {MAX_WORSE_SHARE:.0%}"
        yield text, worse <= MAX_WORSE_SHARE
    if figures := compute_figures(records, "suggested"):
        error, first = figures["after"], figures["first"]
        text = f"suggested: median error {error:.1%}, at most {MAX_MEDIAN_ERROR:.0%}"
        yield text, error <= MAX_MEDIAN_ERROR
        text = f"suggested: the cause ranks first in {first:.0%}, at least {MIN_FIRST_SHARE:.0%}"
        yield text, first >= MIN_FIRST_SHARE
    refused = sorted({r["seed"] for r in records for v in r.values() if _is_refusal(v)})
    yield f"refused seeds: {', '.join(map(str, refused)) or 'none'}", not refused


def _is_refusal(value):
    return isinstance(value, dict) and "refused" in value


def format_summary(records):
    """Format a table per mode, by cause, feature and form of measurement, and the targets."""
    lines = []
    for mode in _MEASURED_MODES:
        columns = ["before", "after", "held", "width", "worse"]
        columns += ["first"] * (mode not in {"nccl-tests", "machine"})  # these name no cause
        groups = {"all": records}
        for key in ("cause", "feature", *["form"] * (mode in {"given", "suggested"})):
            groups |= group_by(records, key)
        rows = [
            f"{name:16}{figures['twins']:6}" + "".join(f"{figures[c]:8.1%}" for c in columns)
            for name, group in groups.items()
            if (figures := compute_figures(group, mode))
        ]
        if rows:
            lines += [f"{mode:16} twins" + "".join(f"{c:>8}" for c in columns), *rows, ""]
    lines += [f"{'met' if is_met else 'MISSED':7}{text}" for text, is_met in check_targets(records)]
    lines.append(f"{len(records)} twins in {sum(r['cpu_s'] for r in records):.0f} CPU s")
    return "\n".join(lines)
