"""Random plans with timed kernels, predicted first and run afterwards.

Every prediction stands in the file before the first plan runs. A plan is *contended*
if the event engine expects more than a twentieth on top of what it expects where every
two hosts have a cable of their own. It is contended *between ops* if more than that on
top of the same ops on the same graph, each message or collective alone on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from random import Random

from rehearsal.calibration.studies import results
from rehearsal.calibration.studies.rows import (
    Drawn,
    Keys,
    Row,
    Seen,
    contended,
    drawn_rows,
    entry,
    error_tables,
)
from rehearsal.calibration.studies.timed_drawing import draw
from rehearsal.calibration.torch_engine.timed.program import expected_bytes
from rehearsal.calibration.torch_engine.timed.running import run_timed
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.of_step import run
from rehearsal.simulator.prediction.step.job import Job, prepare
from rehearsal.topologies.units import Count, Seconds

NAME = "emulated-plans"
FIGURES = ("measured_bytes", "cpu_share", "load")
_KINDS = (
    *("ring", "pipeline-data", "tree", "tensor-data", "halving-doubling"),
    *("pipeline-data", "parameter-server", "pipeline", "pipeline-data"),
)
_SHORTEST: Seconds = 0.4
_LONGEST: Seconds = 3.0


def predicted_rows(seed: int, count: Count) -> list[Row]:
    """The first plans of a seed, with their predictions.

    Args:
        seed: of all draws.
        count: plans [1].
    """
    rng = Random(seed)  # noqa: S311 - no secrets
    rows = drawn_rows(lambda kind: draw(rng, kind), _KINDS, predicted, (_SHORTEST, _LONGEST))
    return list(islice(rows, int(count)))


def predicted(drawn: Drawn) -> Row:
    """A plan with its predictions."""
    job = _job(drawn.plan)
    return Row(
        drawn=drawn,
        predicted=run(job, "event").step_time,
        others={
            "alone_s": run(job, "analytical").step_time,
            "unshared_s": run(_job(unshared(drawn.plan)), "event").step_time,
            "sent_bytes": expected_bytes(job),
        },
    )


def unshared(plan: Keys) -> Keys:
    """A plan with a cable between every two hosts."""
    keys = plan["cluster"]["network"]
    full = {name: keys[name] for name in ("link", "bandwidth", "multipath")}
    cluster = {**plan["cluster"], "network": {**full, "topology": "full"}}
    return {**plan, "cluster": cluster}


def _job(plan: Keys) -> Job:
    return prepare(Plan.from_mapping(plan), is_folded=False)


def measured(row: Row, repeats: Count) -> Row:
    """Run a plan and return it with what was measured.

    Args:
        row: with its predictions.
        repeats: steps that count [1].
    """
    timed = run_timed(_job(row.drawn.plan), repeats=repeats)
    figures = (round(timed.wire_bytes), timed.cpu_share, timed.load)
    others = {name: round(value, 3) for name, value in zip(FIGURES, figures, strict=True)}
    return replace(row, seen=Seen(timed.step_times, others))


def is_as_predicted(row: Row) -> bool:
    """Whether a run sent what it should have; blocks are whole elements."""
    assert row.seen is not None, "it has run"
    sent = row.others["sent_bytes"]
    return bool(abs(row.seen.others["measured_bytes"] - sent) <= 1e-4 * sent)


def report(rows: Sequence[Row], seed: int) -> list[str]:
    """Lines of a study's file; rows that have not run have no time."""
    counted = {"seed": seed, "plans": len(rows), "profile": "gloo-emulated", **contended(rows)}
    lines = results.head(
        "Random plans on emulated networks: predicted first, then run.",
        f"study --seed {seed} --plans {len(rows)}",
    )
    lines += [*results.keys(counted), *error_tables(rows)]
    return [*lines, *results.rows(map(entry, rows))]
