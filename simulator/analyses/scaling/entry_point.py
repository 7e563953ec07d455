"""`scale`: sweep plan keys for one plan or several."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypedDict, Unpack, overload

from rehearsal.simulator.analyses.learn_command import PlanOrigin
from rehearsal.simulator.analyses.limits import RUN_METRIC_NAMES, get_limited_figure, parse_limits
from rehearsal.simulator.analyses.named_variants import (
    Variants,
    add_variants,
    expand_variant,
)
from rehearsal.simulator.analyses.reproducing.question import records_question
from rehearsal.simulator.analyses.scaling.collective_result import (
    COLLECTIVE_QUANTITIES,
    CollectiveScaling,
)
from rehearsal.simulator.analyses.scaling.multi_plan_scaling import ScalingStudy, run_study
from rehearsal.simulator.analyses.scaling.quantities import check_quantity, list_quantities
from rehearsal.simulator.analyses.scaling.scaling_report import list_sweep_effects
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling
from rehearsal.simulator.analyses.scaling.sweep import SweepValues, expand_sweep, sweep_plan
from rehearsal.simulator.analyses.scaling.thresholds.sweeps import add_thresholds
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile, with_absolute_paths
from rehearsal.simulator.planning.plan_source import PlanSource, list_sources, to_plan
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.planning.text.swept_values import load_swept_plan
from rehearsal.simulator.prediction.any_plan import to_any_plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.point_ranges import reads_all_ranges


class _Options(TypedDict, total=False):
    """The keyword arguments of `scale` that do not decide the type of its result."""

    variants: Variants | None
    overrides: Overrides | None
    within: Mapping[str, float | str] | None
    show: str | None
    weak: bool
    energy: bool
    on: str | None
    fresh: bool
    keep: Callable[[Any], None] | None


@overload
def scale(
    plan: CollectivePlan, over: SweepValues | None = None, **options: Unpack[_Options]
) -> CollectiveScaling: ...


@overload
def scale(
    plan: PlanSource,
    over: SweepValues | None = None,
    engine: Engine = "event",
    **options: Unpack[_Options],
) -> Scaling: ...


@overload
def scale(
    plan: list[Any] | tuple[PlanSource, ...],
    over: SweepValues | None = None,
    engine: Engine = "event",
    **options: Unpack[_Options],
) -> ScalingStudy: ...


@records_question(ignored=["keep"])
def scale(  # noqa: PLR0913 - public API
    plan: PlanSource | CollectivePlan | list[Any] | tuple[PlanSource, ...],
    over: SweepValues | None = None,
    engine: Engine = "event",
    *,
    variants: Variants | None = None,
    overrides: Overrides | None = None,
    within: Mapping[str, float | str] | None = None,
    show: str | None = None,
    weak: bool = False,
    energy: bool = False,
    on: str | None = None,
    fresh: bool = False,
    keep: Callable[[Any], None] | None = None,
) -> Scaling | ScalingStudy | CollectiveScaling:
    """Predict `plan` for every combination of the values in `over`.

    By default the global batch size is fixed (strong scaling). The plan's
    `parallelism.data` is ignored if the swept keys determine it, and options are ignored
    at swept ZeRO stages, schemes and topologies where they do not apply. An invalid
    combination stays in the table with its error. Ctrl-C returns the completed points and sets
    `is_interrupted`.

    Args:
        plan: the base plan. A list of plans gives a `ScalingStudy`; several plans need no `over`,
            and the best is then one that meets the limits. One or several plans with
            `[collective]` give a `CollectiveScaling`.
        over: maps keys to the values to sweep; the last key varies fastest. A tuple of
            keys varies together and takes tuples of values. A text is read as by `--over`, so
            it may be a range such as `"25..800 Gbit/s"`. The key `parallelism` takes kinds that
            replace the plan's layout: `data`, `fsdp`, `tensor`, `pipeline`, `context`, `expert`
            and `hybrid`.
        variants: overrides by name, such as `{"DiLoCo": {"scheme": "diloco", "period": 100}}`.
            The names are swept like the values of a first key, `variant`.
        engine, overrides: as for `simulate`.
        within: limits, such as `{"days": 30}` or `{"efficiency": "90%"}`; also `cost`, `energy`,
            `step` and `throughput`, which may be a share of each curve's best, such as `"90%"`.
            `days_budget` and `cost_budget` limit what about four runs in five stay under.
            The result's `thresholds` say where they are met.
        show: the quantity in the table and the plot: `step_time`, `throughput`, `speedup`,
            `efficiency`, `mfu`, `communication`, `traffic`, `staleness`, `memory`, `goodput`,
            `duration`, `duration_budget`, `cost`, `cost_budget` or `energy`; for collectives,
            `time`, `algbw` or `busbw`. Default: one that the swept keys change.
        weak: keep the batch size per GPU constant (weak scaling).
        energy: also show the energy of each run in the report; `rows` always has it.
        on: `dask://host:port` or `ray://host:port` to distribute the sweep. Default:
            all local CPU cores.
        fresh: ignore cached predictions from earlier sweeps.
        keep: callback that receives the partial result after each point.

    Raises:
        PlanError: a key is unknown or has no values, or there are too many points.
        NoCluster: the cluster at `on` cannot be reached.

    >>> scale(plan, {"gpus": "1..64", "parallelism": ["data", "tensor"]})  # doctest: +SKIP
    """
    sources: list[Any] = [plan] if isinstance(plan, PlanFile) else list_sources(plan)
    if over is None and len(sources) > 1:
        over = {}
    loaded = [load_swept_plan(partial(to_any_plan, source), overrides, over) for source in sources]
    loaded = [*map(with_absolute_paths, loaded)]
    if collectives := [each for each in loaded if isinstance(each, CollectivePlan)]:
        from rehearsal.simulator.analyses.scaling.collective_sweep import sweep_collectives  # noqa: PLC0415 - it loads all routing

        _check_collective_request(
            len(loaded) - len(collectives), weak=weak, energy=energy, within=bool(within)
        )
        check_quantity(show, COLLECTIVE_QUANTITIES)
        over = add_variants(over, variants, CollectivePlan.kind.required_tables)
        benchmarks = sweep_collectives(collectives, over, show=show, on=on, keep=keep)
        set_origins(benchmarks, sources, overrides)
        return benchmarks
    # `to_plan` has the message for a similarity search.
    plans = [
        each if isinstance(each, Plan) else to_plan(source)
        for each, source in zip(loaded, sources, strict=True)
    ]
    over = add_variants(over, variants, plans=plans)
    settings = expand_sweep(over, num_plans=len(plans))
    changed_keys = {key for each in settings for key in expand_variant(each)}
    has_run = any(each.run for each in plans) or any(key.startswith("run") for key in changed_keys)
    check_quantity(show, list_quantities([]), has_run=has_run)
    limits = _read_limits(within or {}, has_run=has_run)
    options: dict[str, Any] = {"weak": weak, "energy": energy, "show": show, "fresh": fresh}
    options["limits"] = limits
    result: Scaling | ScalingStudy
    if isinstance(plan, Plan | str | os.PathLike | Mapping):
        result = sweep_plan(plans[0], over, engine, on=on, keep=keep, **options)
    else:
        result = run_study(plans, over, engine, on=on, on_progress=keep, **options)
    set_origins(result, sources, overrides)
    scalings = [result] if isinstance(result, Scaling) else result.scalings
    try:
        if not result.is_interrupted:
            add_thresholds(scalings, fresh=fresh)
        if reads_all_ranges.get() is None and any(each.has_files for each in plans):
            list_sweep_effects(scalings)  # while the files are as they were
    except KeyboardInterrupt:
        object.__setattr__(scalings[-1], "is_interrupted", True)
    return result


def _read_limits(within: Mapping[str, float | str], *, has_run: bool) -> dict[str, float]:
    limits, issues = parse_limits(within)
    if not has_run and any(get_limited_figure(name) in RUN_METRIC_NAMES for name in limits):
        issues.append(PlanIssue("within", "needs the length of the run", "set run.tokens"))
    if issues:
        raise PlanError(issues, "the request")
    return limits


def _check_collective_request(num_other_plans: int, **options: bool) -> None:
    """Reject what a sweep of collective benchmarks cannot have."""
    issues = [
        PlanIssue(name, "applies only to training plans", "remove it")
        for name, is_set in options.items()
        if is_set
    ]
    if num_other_plans:
        problem = "collective benchmarks and other plans cannot share a table"
        issues.append(PlanIssue("plan", problem, "sweep them separately"))
    if issues:
        raise PlanError(issues, "the request")


def set_origins(
    result: Scaling | ScalingStudy | CollectiveScaling,
    sources: Sequence[PlanSource],
    overrides: Overrides | None,
) -> None:
    """Tell a new result where its plans came from, for the commands in its findings."""
    origins = tuple(PlanOrigin.of(source, overrides) for source in sources)
    if isinstance(result, CollectiveScaling):
        object.__setattr__(result, "_origins", origins)
        return
    scalings = [result] if isinstance(result, Scaling) else result.scalings
    for scaling, origin in zip(scalings, origins, strict=False):
        object.__setattr__(scaling, "_origin", origin)
