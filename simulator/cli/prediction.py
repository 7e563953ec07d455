"""What `simulate PLAN.toml` does: one plan, one report."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from rehearsal.simulator.cli.plans_and_results import (
    check_picture,
    load_any,
    print_json,
    print_result,
    say,
    writing,
)

if TYPE_CHECKING:
    from rehearsal.simulator.api import Result
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.results.prediction import Engine
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
    from rehearsal.topologies.graphs.arrays import Floats

_Other = TypeVar("_Other", "CollectivePlan", "SimilaritySearchPlan")
_RANDOM_TRIAL, _EQUAL_TRIAL = 1e-3, 1e-6  # least CPU time [s]


def predict_plan(  # noqa: PLR0913 - one parameter an option of `simulate predict`
    plan: str,
    *,
    changes: Sequence[str] = (),
    engine: Engine = "event",
    as_json: bool = False,
    trace: Path | None = None,
    plot: Path | None = None,
    html: Path | None = None,
    plot_network: Path | None = None,
    explain: bool = False,
    sources: bool = False,
    seed: int = 0,
    replicas: int | None = None,
    expand: bool = False,
    unfolded: bool = False,
) -> None:
    """Predict the plan in a file, and print and write what is asked for."""
    loaded = load_any(plan, changes)
    from rehearsal.simulator.planning.plan import Plan

    if not isinstance(loaded, Plan):
        if trace or plot or html or explain or sources:
            from click import UsageError

            problem = "--trace, --plot, --html, --explain and --sources require a training plan"
            raise UsageError(problem)
        _predict_other(loaded, plot_network, seed, as_json=as_json)
        return
    _check_pictures(loaded, plot, plot_network)
    _check_effort(loaded, replicas or 1)
    from rehearsal.simulator.output.reporting.notes import plan_notes
    from rehearsal.simulator.prediction.defaults import with_micro_batches

    loaded = with_micro_batches(loaded)
    notes = plan_notes(loaded, engine, seed)
    for note in notes:
        say(f"note: {note}")
    from rehearsal.simulator.api import simulate
    from rehearsal.simulator.output.reporting.doubts import doubts

    options: dict[str, Any] = {"engine": engine, "is_folded": not unfolded, "is_expanded": expand}
    result = simulate(loaded, seed=seed, **options)
    spread = _spread(result, replicas, seed, options) if replicas else None
    values = _values(result, loaded, as_json=as_json)
    texts = _texts(result, explain=explain, sources=sources)
    if spread:
        from rehearsal.simulator.prediction.results.spread import spread_text

        values["replicas"] = spread
        if not as_json:
            texts["replicas"] = spread_text(spread)
    if as_json:
        doubtful = {"notes": [*notes, *doubts(result)]}
        print_json({**values, **doubtful, **texts})
    else:
        from rehearsal.simulator.output.reporting.report import text_report

        print_result("\n\n".join([text_report(result), *texts.values()]))
    _write(result, trace, plot, html)
    if plot_network:
        _draw_used_network(result, plot_network, seed)
    _judge(loaded, values)


def _check_effort(plan: Plan, trials: int) -> None:
    """Refuse a plan, or a number of trials, that would take too long."""
    from rehearsal.simulator.prediction.effort import check_effort
    from rehearsal.simulator.process.limits import Effort, check_limits

    check_effort(plan)
    time = _RANDOM_TRIAL if plan.is_run or plan.cluster.has_graph else _EQUAL_TRIAL
    cause = f"there are {trials:,} trials"
    check_limits([Effort(trials * time, "--replicas", cause, "use 1,000")])


@contextmanager
def locating_refusals(path: str, changes: Sequence[str]) -> Iterator[None]:
    """Add the line or override at fault to a refusal for time or memory."""
    from rehearsal.simulator.errors import TooExpensive

    try:
        yield
    except TooExpensive as error:
        from rehearsal.simulator.planning.text.files import read_text
        from rehearsal.simulator.planning.text.overrides import given_by, parse_override
        from rehearsal.simulator.planning.text.reading import located

        if error.faults[0].key.startswith("--"):
            raise TooExpensive(error.faults, "the command line") from None
        faults = given_by([parse_override(each) for each in changes], error.faults)
        raise TooExpensive(located(faults, read_text(path)), path) from None


def _spread(first: Result, count: int, seed: int, options: dict[str, Any]) -> dict[str, object]:
    """How far the first of `count` predictions and those with other seeds differ."""
    from rehearsal.simulator.prediction.results.spread import figures, percentiles, spread_of
    from rehearsal.simulator.prediction.sweeping.replicas import replicas

    plan, own = first.plan, figures(first)
    if plan.is_run or plan.cluster.has_graph:
        found = replicas(plan, range(seed + 1, seed + count), options)
    else:  # no part of the step is random
        found = [own] * (count - 1)
    spread = spread_of([own, *found])
    if plan.run is not None:
        from rehearsal.simulator.prediction.budget.cost import sampled_run

        times = [
            sampled_run(plan, step_time, seed + number)
            for number, (step_time, *_) in enumerate([own, *found])
        ]
        spread["run_time_s"] = percentiles(times)
        if first.cost and first.cost.money is not None:
            rate = first.cost.money / first.cost.time_s
            spread["run_money"] = percentiles([rate * time for time in times])
    return spread


def _values(result: Result, plan: Plan, *, as_json: bool) -> dict[str, Any]:
    """What is printed as JSON or held against `[expect]`; else the status alone."""
    is_judged = bool(plan.expect.model_fields_set)
    return result.to_json() if as_json or is_judged else {"status": result.status}


def _texts(result: Result, *, explain: bool, sources: bool) -> dict[str, str]:
    """Texts that are asked for beside the report, by the name of the option."""
    texts = {}
    if explain:
        from rehearsal.simulator.output.reporting.explain import explain as explained

        texts["explain"] = explained(result)
    if sources:
        from rehearsal.simulator.output.reporting.sources import sources as sources_of

        texts["sources"] = sources_of(result)
    return texts


def _predict_other(
    plan: CollectivePlan | SimilaritySearchPlan,
    plot_network: Path | None,
    seed: int,
    *,
    as_json: bool,
) -> None:
    """Predict a plan that trains nothing."""
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

    if isinstance(plan, CollectivePlan):
        _check_pictures(plan, None, plot_network)
        _print_collective(plan, plot_network, seed, as_json=as_json)
        return
    if plot_network:
        from click import UsageError

        raise UsageError("--plot-network is not supported for similarity search plans")
    _print_search(plan, as_json=as_json)


def _print_collective(
    plan: CollectivePlan, plot_network: Path | None, seed: int, *, as_json: bool
) -> None:
    """Predict one collective, print it, and draw its network."""
    from rehearsal.simulator.output.reporting.collective import collective_report
    from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

    result = predict_collective(plan, seed=seed)
    notes = _unused(plan, lambda each: predict_collective(each, seed=seed).to_json())
    for note in notes:
        say(f"note: {note}")
    if as_json:
        from rehearsal.simulator.output.reporting.doubts import collective_doubts

        print_json({**result.to_json(), "notes": [*notes, *collective_doubts(result)]})
    else:
        print_result(collective_report(result))
    if plot_network:
        network = result.network
        used = network.utilization(result.time_s) if network else None
        _draw_network(plan, used, plot_network, seed)


def _print_search(plan: SimilaritySearchPlan, *, as_json: bool) -> None:
    """Predict a similarity search and print it."""
    from rehearsal.simulator.errors import Infeasible
    from rehearsal.simulator.output.reporting.similarity_search import search_report
    from rehearsal.simulator.prediction.similarity_search.result import predict_search

    result = predict_search(plan)
    notes = _unused(plan, lambda each: predict_search(each).to_json())
    for note in notes:
        say(f"note: {note}")
    if as_json:
        print_json({**result.to_json(), "notes": notes})
    else:
        print_result(search_report(result))
    if not result.fits:
        raise Infeasible("the plan is valid, but infeasible: out of memory")


def _unused(plan: _Other, to_json: Callable[[_Other], dict[str, Any]]) -> list[str]:
    """Notes on the keys without effect in a plan that trains nothing."""
    from rehearsal.simulator.output.reporting.notes import unused_notes
    from rehearsal.simulator.prediction.unused_keys import unused_keys_of

    return unused_notes(unused_keys_of(plan, to_json))


def _check_pictures(plan: Plan | CollectivePlan, plot: Path | None, network: Path | None) -> None:
    """Refuse pictures that cannot be drawn, before the work begins."""
    check_picture(plot)
    check_picture(network)
    if network:
        from rehearsal.simulator.output.plot import check_network

        check_network(plan)


def _write(result: Result, trace: Path | None, plot: Path | None, html: Path | None) -> None:
    """Write the timeline, the picture and the page that were asked for."""
    if trace:
        from rehearsal.simulator.output.reporting.trace import write_trace

        with writing(trace) as file:
            write_trace(result, file)
    if plot:
        from rehearsal.simulator.output.plot import plot_breakdown

        with writing(plot) as file:
            plot_breakdown(result, file)
    if html:
        with writing(html) as file:
            result.to_html(file)


def _draw_used_network(result: Result, path: Path, seed: int) -> None:
    """Draw the network of a prediction, coloured by what it uses of its links."""
    from rehearsal.simulator.prediction.results.links import utilization

    used = utilization(result) if result.routed else None
    if result.run is not None and result.run.links is not None:
        used = result.run.links.utilization
    _draw_network(result.plan, used, path, seed)


def _draw_network(plan: Plan | CollectivePlan, used: Floats | None, path: Path, seed: int) -> None:
    """Draw the network, coloured by what is used of its links."""
    from rehearsal.simulator.output.plot import plot_network

    with writing(path) as file:
        plot_network(plan, file, utilization=used, seed=seed)


def _judge(plan: Plan, values: dict[str, Any]) -> None:
    """End with the exit code that the prediction calls for."""
    from rehearsal.simulator.errors import ExpectationFailed, Infeasible
    from rehearsal.simulator.planning.rules.expectations import failures

    if values["status"] != "completed":
        reason = str(values["status"]).replace("_", " ")
        raise Infeasible(f"the plan is valid, but infeasible: {reason}")
    if failed := failures(plan.expect, values):
        raise ExpectationFailed("\n".join(failed))
