"""`simulate scale`: one plan over ranges of its keys, or several over the same."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from rehearsal.simulator.cli.options import (
    FILE,
    check_outputs,
    debug_option,
    engine_option,
    fresh_option,
    json_option,
    on_option,
    set_option,
)
from rehearsal.simulator.cli.plans_and_results import (
    announced,
    check_picture,
    load_training,
    print_json,
    print_result,
    writing,
)
from rehearsal.simulator.cli.ranges import GRAMMAR, ranges
from rehearsal.simulator.errors import Infeasible

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.scaling import Scaling, Study
    from rehearsal.simulator.prediction.results.prediction import Engine


@click.command()
@click.argument("plans", metavar="PLAN.toml...", nargs=-1, required=True)
@set_option
@engine_option
@debug_option
@json_option
@click.option(
    "--over",
    metavar="KEY=V1,V2,...",
    multiple=True,
    required=True,
    help=f"Values to sweep for a plan key; {GRAMMAR}. Repeat --over to sweep all"
    " combinations. Join keys with + to vary them together: A+B=1+2,3+4.",
)
@click.option(
    "--weak", is_flag=True, help="Weak scaling: grow the global batch size with the number of GPUs."
)
@click.option("--csv", type=FILE, help="Save the table as CSV.")
@click.option("--plot", type=FILE, help="Save a plot of the scaling curves.")
@on_option
@fresh_option
def scale(  # noqa: PLR0913, PLR0917 - one parameter an option
    plans: Sequence[str],
    changes: Sequence[str],
    engine: Engine,
    as_json: bool,
    over: Sequence[str],
    weak: bool,
    csv: Path | None,
    plot: Path | None,
    on: str | None,
    fresh: bool,
) -> None:
    """Sweep plan keys, such as the node count, and report scaling efficiency.

    Several plans share one CSV table and one plot, which has a row of panels per plan.
    """
    values, loaded = (
        ranges(over, together=True),
        [load_training(plan, changes, "scale") for plan in plans],
    )
    check_picture(plot)
    check_outputs(plans, csv, plot)
    from rehearsal.simulator.analyses.scaling import scale as scaled
    from rehearsal.simulator.analyses.scaling import study
    from rehearsal.simulator.process.writing import Draft

    draft = Draft(csv)

    def keep(found: Scaling | Study) -> None:
        draft.keep(found.to_csv)

    scaling: Scaling | Study
    if len(loaded) == 1:
        scaling = scaled(loaded[0], values, engine, weak=weak, on=on, fresh=fresh, keep=keep)
        points = scaling.points
    else:
        scaling = study(loaded, values, engine, weak=weak, on=on, fresh=fresh, keep=keep)
        points = tuple(point for each in scaling.scalings for point in each.points)
    if as_json:
        print_json(scaling.to_json())
    else:
        print_result(scaling.text())
    is_whole = not scaling.is_interrupted
    if csv and points:
        with announced(draft.place(is_whole=is_whole)):
            draft.finish(scaling.to_csv(), is_whole=is_whole)
    if plot:
        with writing(plot, is_whole=is_whole) as file:
            scaling.plot(file)
    if scaling.is_interrupted:
        raise KeyboardInterrupt
    if not any(point.is_feasible for point in points):
        raise Infeasible("no configuration in the sweep can run")
