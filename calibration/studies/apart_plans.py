"""Random plans of workers apart, predicted first and run afterwards.

Every prediction stands in the file before the first plan runs: the time in which all
workers together process a batch, and how stale gradients are. Steps are waited for, and
within them workers compute real gradients of a small network.

Two distributions of staleness are compared by the largest difference of their
cumulative shares, D (Kolmogorov and Smirnov). They agree if D is at most
1.63 / sqrt(n), for a level of 1 %, where n is the number of measured gradients over
that of workers: those that take turns are not independent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, islice, zip_longest
from math import sqrt
from os import getloadavg
from random import Random

from rehearsal.calibration.studies import results
from rehearsal.calibration.studies.apart_drawing import KINDS, draw
from rehearsal.calibration.studies.rows import Drawn, Row, Seen, drawn_rows, entry, error_tables
from rehearsal.calibration.torch_engine.running import Options, as_run, run
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.topologies.units import Count, Ratio, Seconds

NAME = "emulated-apart-plans"
FIGURES = ("sent", "measured_staleness", "distance", "limit", "load")
_LONG: Seconds = 8.0  # of a run, if its prediction is right
_SHORTEST, _LONGEST = 0.2, 2.5  # of a step [s]
_LEVEL = 1.63  # of the statistic, which one in a hundred exceeds


def predicted_rows(seed: int, count: Count) -> list[Row]:
    """The first plans of a seed, with their predictions.

    Args:
        seed: of all draws.
        count: plans [1].
    """
    rng = Random(seed)  # noqa: S311 - no secrets
    rows = drawn_rows(lambda kind: draw(rng, kind), KINDS, predicted, (_SHORTEST, _LONGEST))
    return list(islice(rows, int(count)))


def predicted(drawn: Drawn) -> Row:
    """A plan with its predictions."""
    found = simulate(as_run(Plan.from_mapping(drawn.plan)))
    assert found.run is not None, "workers are apart"
    return Row(
        drawn=drawn,
        predicted=found.step_time_s,
        others={
            "exchanged": [_said(each) for each in found.run.exchanged],
            "staleness": shares_of(sum(found.run.staleness, Counter())),
        },
    )


def _said(row: LedgerRow) -> str:
    return f"{row.op}: {row.count} of {row.bytes:.0f} B"


def shares_of(counts: Mapping[int, int]) -> list[Ratio]:
    """Share of each value from 0 on; none of nothing.

    >>> shares_of({1: 3, 2: 1})
    [0.0, 0.75, 0.25]
    """
    total = sum(counts.values())
    if not total:
        return []
    return [round(counts.get(n, 0) / total, 4) for n in range(max(counts) + 1)]


def distance(one: Sequence[Ratio], other: Sequence[Ratio]) -> Ratio:
    """Largest difference of cumulative shares [1].

    >>> distance([0.5, 0.5], [0.25, 0.5, 0.25])
    0.25
    """
    pairs = zip_longest(one, other, fillvalue=0.0)
    return max(map(abs, accumulate(a - b for a, b in pairs)), default=0.0)


def measured(row: Row, repeats: Count) -> Row:
    """Run a plan and return it with what was measured.

    Args:
        row: with its predictions.
        repeats: periods that count, at least [1].
    """
    load, plan = getloadavg()[0], Plan.from_mapping(row.drawn.plan)
    keys, workers = plan.synchronization, plan.world_size
    steps = _LONG / row.predicted
    if keys.portions:
        steps *= workers / keys.portions
    steps = max(round(steps), int(repeats) * keys.cycle_steps)
    options = Options(network="emulated", compute="timed", steps=steps, warm_up=2)
    found = run(plan, options)
    chance = keys.spec.variable_messages(keys)
    sent = [_said(each) for each in found.ledger if each.op not in chance]
    time = workers / sum(found.rates) / (1 - found.lost)
    figures = {"sent": sent, "load": round(load, 2)}
    if found.staleness:
        shares = shares_of(found.staleness)
        apart = distance(row.others["staleness"], shares)
        rounds = sum(found.staleness.values()) / workers
        limit = _LEVEL / sqrt(rounds)
        figures |= {
            "measured_staleness": shares,
            "distance": round(apart, 3),
            "limit": round(limit, 3),
        }
    return replace(row, seen=Seen((time,), figures))


def is_as_predicted(row: Row) -> bool:
    """Whether a run sent what it should have; see also `agrees`."""
    assert row.seen is not None, "it has run"
    return bool(row.seen.others["sent"] == row.others["exchanged"])


def report(rows: Sequence[Row], seed: int) -> list[str]:
    """Lines of a study's file; rows that have not run have no time."""
    seen = [row.seen.others for row in rows if row.seen]
    compared = [each for each in seen if "distance" in each]
    agreeing = [each for each in compared if each["distance"] <= each["limit"]]
    counted = {
        "seed": seed,
        "plans": len(rows),
        "profile": "gloo-emulated",
        "staleness_compared": len(compared),
        "staleness_agrees": len(agreeing),
    }
    lines = results.head(
        "Random plans of asynchronous and local-SGD schemes on emulated networks:"
        " predicted, then run.",
        f"apart --seed {seed} --plans {len(rows)}",
    )
    lines += [*results.keys(counted), *error_tables(rows)]
    return [*lines, *results.rows(map(entry, rows))]
