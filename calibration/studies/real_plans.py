"""Random plans whose kernels run for real, predicted first and run afterwards.

The kernels are those of a profile of `simulate calibrate`, one thread of this machine;
the links have the constants of two hosts, and so has what sending takes from the cores;
that several ranks share a core is in the plan (`cluster.shared_cores`). No step is
fitted, and none is looked at before.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from random import Random

from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.calibration.studies import results, sending_cost
from rehearsal.calibration.studies.real_drawing import PROFILE, draw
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
from rehearsal.calibration.studies.timed_plans import unshared
from rehearsal.calibration.torch_engine.running import Options, as_run
from rehearsal.calibration.torch_engine.validation import compare
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.profile_file import PROFILES
from rehearsal.topologies.units import Count, Seconds

NAME = "emulated-real-plans"
FIGURES = ("ledger_equal", "load")
_KINDS = (
    *("ring", "pipeline-data", "tree", "pipeline", "halving-doubling"),
    *("ring", "tensor-data", "pipeline-data", "parameter-server", "pipeline"),
)
_SHORTEST: Seconds = 0.3
_LONGEST: Seconds = 2.5
_WARM_UP = 2
_LINK = "ethernet-1"


def profile(folder: Path = results.FOLDER, grid: str = "studied") -> None:
    """Measure this machine's kernels, and write them beside the links of two hosts.

    All its cores measure at once, as ranks on all of them will compute.

    Args:
        folder: of the profile.
        grid: sizes, a name of `rehearsal.calibration.machine.shapes.GRIDS`.
    """
    path = folder / PROFILE
    calibrate(path, grid=grid, with_links=False, processes=_cores())
    links = (PROFILES / "gloo-emulated.toml").read_text("utf-8")
    cable = tomllib.loads(links)["links"][_LINK] | sending_cost.known()
    lines = ["", f"[links.{_LINK}]", *results.keys(cable)]
    write_text(path, path.read_text("utf-8") + "\n".join(lines) + "\n")


def predicted_rows(seed: int, count: Count, folder: Path = results.FOLDER) -> list[Row]:
    """The first plans of a seed, with their predictions.

    Args:
        seed: of all draws.
        count: plans [1].
        folder: of the profile.
    """
    rng = Random(seed)  # noqa: S311 - no secrets
    rows = drawn_rows(
        lambda kind: draw(rng, kind, _cores()),
        _KINDS,
        lambda drawn: predicted(drawn, folder),
        (_SHORTEST, _LONGEST),
    )
    return list(islice(rows, int(count)))


def _cores() -> int:
    return len(os.sched_getaffinity(0))


def predicted(drawn: Drawn, folder: Path = results.FOLDER) -> Row:
    """A plan with its predictions."""
    plan = plan_of(drawn.plan, folder)
    shared = simulate(plan)
    own_cores = plan.replace({"cluster.shared_cores": plan.world_size})
    alone = plan_of(unshared(drawn.plan), folder)
    return Row(
        drawn=drawn,
        predicted=shared.step_time_s,
        others={
            "compute_s": shared.breakdown.compute_s,
            "unshared_s": simulate(alone).step_time_s,
            "own_cores_s": simulate(own_cores).step_time_s,
        },
    )


def plan_of(keys: Keys, folder: Path = results.FOLDER) -> Plan:
    """A plan that names the profile of a folder, by torch's rules."""
    path = str((folder / PROFILE).absolute())
    cluster = {**keys["cluster"], "device": path, "profile": path}
    return as_run(Plan.from_mapping({**keys, "cluster": cluster}))


def measured(row: Row, repeats: Count, folder: Path = results.FOLDER) -> Row:
    """Run a plan and return it with what was measured.

    Args:
        row: with its predictions.
        repeats: steps that count [1].
        folder: of the profile.
    """
    load = os.getloadavg()[0]
    options = Options(network="emulated", steps=int(repeats), warm_up=_WARM_UP, is_profiled=False)
    comparison = compare(row.drawn.name, plan_of(row.drawn.plan, folder), options)
    figures = (comparison.is_ledger_equal, round(load, 2))
    others = dict(zip(FIGURES, figures, strict=True))
    return replace(row, seen=Seen(comparison.measured.times, others))


def is_as_predicted(row: Row) -> bool:
    """Whether a run sent what was predicted."""
    assert row.seen is not None, "it has run"
    return bool(row.seen.others["ledger_equal"])


def report(rows: Sequence[Row], seed: int, folder: Path = results.FOLDER) -> list[str]:
    """Lines of a study's file; rows that have not run have no time."""
    measured_on = tomllib.loads((folder / PROFILE).read_text("utf-8"))["conditions"]
    counted = {
        "seed": seed,
        "plans": len(rows),
        "profile": PROFILE,
        "profile_date": measured_on["date"],
        "processor": measured_on["processor"],
        "contended": contended(rows)["contended"],
    }
    lines = results.head(
        "Random plans with real kernels on emulated networks: predicted, then run.",
        f"real --seed {seed} --plans {len(rows)}",
    )
    lines += [*results.keys(counted), *error_tables(rows)]
    return [*lines, *results.rows(map(entry, rows))]
