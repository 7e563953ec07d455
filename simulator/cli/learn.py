"""`simulate learn`: does it pay to synchronise less, in loss against time?"""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from rehearsal.simulator.cli.options import FILE, Aliased, debug_option, json_option, set_option
from rehearsal.simulator.cli.plans_and_results import (
    check_picture,
    load_training,
    print_json,
    print_result,
    writing,
)
from rehearsal.simulator.cli.ranges import ranges

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan import Plan

_PROBLEMS = ("digits", "quadratic", "logistic", "completion")


@click.command()
@click.argument("plans", metavar="PLAN.toml...", nargs=-1, required=True)
@set_option
@debug_option
@json_option
@click.option(
    "--scheme",
    "schemes",
    metavar="'NAME KEY=VALUE ...'",
    multiple=True,
    help="Override the plan's synchronization scheme, e.g. 'local-sgd period=16'."
    " Repeat to compare schemes.",
)
@click.option(
    "--over",
    metavar="KEY=V1,V2,...",
    multiple=True,
    help="Repeat the comparison for each value of a plan key, e.g. cluster.network.link.",
)
@click.option(
    "--problem",
    type=click.Choice(_PROBLEMS),
    default=_PROBLEMS[0],
    show_default=True,
    help="Small proxy task that the simulated workers train on.",
)
@click.option(
    "--target",
    type=click.FloatRange(min=0, min_open=True),
    help="Target loss for the time-to-target columns. Each task has its own default.",
)
@click.option(
    "--rate",
    "--lr",
    "rates",
    cls=Aliased,
    type=click.FloatRange(min=0, min_open=True),
    multiple=True,
    help="Learning rate. If repeated, each plan is reported at its best learning rate.",
)
@click.option(
    "--by-staleness",
    is_flag=True,
    help="Divide the learning rate by each gradient's staleness (parameter-server schemes).",
)
@click.option(
    "--outer-momentum",
    type=click.FloatRange(min=0, max=1, max_open=True),
    default=0.9,
    show_default=True,
    help="Momentum of DiLoCo's outer optimizer.",
)
@click.option(
    "--batches",
    type=click.IntRange(min=1),
    default=300,
    show_default=True,
    help="Number of global batches to train on.",
)
@click.option(
    "--seed", type=click.IntRange(min=0), default=0, show_default=True, help="Random seed."
)
@click.option("--plot", type=FILE, help="Save a plot of loss against simulated time.")
def learn(  # noqa: PLR0913, PLR0917 - one parameter an option
    plans: Sequence[str],
    changes: Sequence[str],
    as_json: bool,
    schemes: Sequence[str],
    over: Sequence[str],
    problem: str,
    target: float | None,
    rates: Sequence[float],
    by_staleness: bool,
    outer_momentum: float,
    batches: int,
    seed: int,
    plot: Path | None,
) -> None:
    """Compare the convergence of synchronization schemes on a small task.

    Simulated workers compute real gradients of the task, at the step and communication
    times predicted for each plan. The result is loss against simulated time.
    """
    values = ranges(over)
    loaded = [
        plan for path in plans for plan in _variants(load_training(path, changes, "learn"), schemes)
    ]
    check_picture(plot)
    from rehearsal.simulator.analyses.learning import Hyperparameters
    from rehearsal.simulator.analyses.learning import learn as learnt

    others = Hyperparameters(is_divided=by_staleness, outer_momentum=outer_momentum)
    found = learnt(
        loaded,
        over=values,
        problem=problem,
        target=target,
        rates=rates,
        others=others,
        batches=batches,
        seed=seed,
    )
    if as_json:
        print_json(found.to_json())
    else:
        print_result(found.text())
    if plot:
        with writing(plot) as file:
            found.plot(file)


def _variants(plan: Plan, schemes: Sequence[str]) -> list[Plan]:
    """A plan under each of some schemes, as `--scheme` gives them; itself without."""
    import shlex

    from rehearsal.simulator.errors import PlanError
    from rehearsal.simulator.planning.text.overrides import parse_override

    found = []
    for text in schemes:
        try:
            name, *words = shlex.split(text)
        except ValueError:
            example = "use e.g. --scheme 'local-sgd period=16'"
            raise click.UsageError(f"--scheme {text!r} does not name a scheme; {example}") from None
        keys = [parse_override(word, "--scheme") for word in words]
        section = {"scheme": name, **{each.key: each.value for each in keys}}
        try:
            found.append(plan.replace({"title": text, "synchronization": section}))
        except PlanError as error:
            given = f"--scheme {text}"
            faults = [replace(fault, given=given) for fault in error.faults]
            raise PlanError(faults, "the command line") from None
    return found or [plan]
