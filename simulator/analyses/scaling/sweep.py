"""`scale(plan, over) -> Scaling`: predict every combination of some keys' values."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from itertools import chain, product
from typing import Any

from rehearsal.simulator.analyses.scaling.curve import Scaling
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.output.reporting.notes import left_out_notes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.sharding import left_out
from rehearsal.simulator.planning.tables.aliases import canonical_key
from rehearsal.simulator.planning.tables.index import plan_keys
from rehearsal.simulator.planning.text.hints import unknown_path
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.cores import Cores
from rehearsal.simulator.prediction.sweeping.points import Point, described
from rehearsal.simulator.prediction.sweeping.predicting import Predictions, Question
from rehearsal.simulator.process.progress import Progress

Over = Mapping[Any, Sequence[Any]]
"""Values by dotted key, or by a tuple of keys that change together."""

_ZERO = "parallelism.zero"
_DATA, _BATCH = "parallelism.data", "batch.global"
_MACHINE = ("cluster.nodes", "cluster.devices_per_node")
_REPLICA = ("parallelism.tensor", "parallelism.pipeline")


def scale(  # noqa: PLR0913 - a plan, what varies, and four options
    plan: Plan,
    over: Over,
    engine: Engine = "analytical",
    *,
    weak: bool = False,
    on: str | None = None,
    fresh: bool = False,
    keep: Callable[[Scaling], None] | None = None,
) -> Scaling:
    """Predict `plan` for every combination of the values in `over`.

    By default the global batch size is fixed (strong scaling). The plan's
    `parallelism.data` is ignored if the swept keys determine it, and ZeRO options are
    ignored at stages where they do not apply. An invalid combination stays in the table
    with its error. Ctrl-C returns the completed points and sets `is_interrupted`.

    Args:
        plan: the base plan.
        over: maps dotted keys to the values to sweep; the last key varies fastest. A
            tuple of keys varies together and takes tuples of values.
        engine: `event` or `analytical`, as in `simulate`.
        weak: keep the batch size per GPU constant (weak scaling).
        on: `dask://host:port` or `ray://host:port` to distribute the sweep. Default:
            all local CPU cores.
        fresh: ignore cached predictions from earlier sweeps.
        keep: callback that receives the partial result after each point.

    Raises:
        PlanError: a key is unknown or has no values.
        NoCluster: the cluster at `on` cannot be reached.

    >>> scale(plan, {"cluster.nodes": [8, 16, 32]})  # doctest: +SKIP
    """
    settings = combinations(over, weak=weak)
    keys = tuple(settings[0])
    extra, notes = _adjustments(plan, keys, weak=weak)
    notes += _idle_notes(plan, settings)
    asked = [_asked(plan, each, extra, engine, weak=weak) for each in settings]
    found = {i: each for i, each in enumerate(asked) if isinstance(each, Point)}
    questions = {i: q for i, q in enumerate(asked) if isinstance(q, Question)}
    places = list(questions)

    def finished(*, is_interrupted: bool) -> Scaling:
        return Scaling(
            plan=plan,
            keys=keys,
            engine=engine,
            is_weak=weak,
            notes=tuple(notes),
            points=tuple(found[index] for index in sorted(found)),
            is_interrupted=is_interrupted,
        )

    is_interrupted = False
    with Progress("scaling", len(settings)) as progress, Cores(on) as cores:
        predictions = Predictions(plan, cores, is_fresh=fresh)
        try:
            for place, point in predictions.each(list(questions.values())):
                found[places[place]] = point
                known = len(settings) - len(questions) + predictions.num_known
                progress.show(len(found), described(point.settings), known=known)
                if keep:
                    keep(finished(is_interrupted=True))
        except KeyboardInterrupt:
            is_interrupted = True
            notes.append(f"interrupted after {len(found)} of {len(settings)} points")
    notes += left_out_notes(*(point.plan for point in found.values() if point.plan))
    return finished(is_interrupted=is_interrupted)


def combinations(over: Over, *, weak: bool = False) -> list[dict[str, Any]]:
    """Settings of every point, the last key varying fastest.

    Raises:
        PlanError: a key that no plan has, or one without values.
    """
    over = builtin(over)
    if faults := list(_faults(over, weak=weak)):
        raise PlanError(faults, "the request")
    together = {_keys(k): v for k, v in over.items()}
    choices = (
        [list(zip(group, each if len(group) > 1 else (each,), strict=True)) for each in v]
        for group, v in together.items()
    )
    return [dict(chain(*chosen)) for chosen in product(*choices)]


def _keys(group: str | Iterable[str]) -> tuple[str, ...]:
    """Canonical names of one key, or of keys that change together."""
    return tuple(map(canonical_key, [group] if isinstance(group, str) else group))


def _faults(over: Over, *, weak: bool) -> Iterator[Fault]:
    """Faults in the request as a whole."""
    if not over:
        yield Fault("over", "has no key to sweep", 'use e.g. {"cluster.nodes": [8, 16]}')
    named = [key for each in over for key in _keys(each)]
    for key in dict.fromkeys(named):
        if key not in plan_keys():
            yield unknown_path(key)
        elif named.count(key) > 1:
            yield Fault(key, "is given twice")
    for together, values in over.items():
        key = together if isinstance(together, str) else "+".join(together)
        if isinstance(values, str) or not isinstance(values, Sequence):
            yield Fault(key, f"must be a list of values, got {values!r}")
        elif not values:
            yield Fault(key, "has no values")
        elif key != together and any(
            not isinstance(each, list | tuple) or len(each) != len(together) for each in values
        ):
            problem = f"needs {len(together)} values per point, got {values!r}"
            yield Fault(key, problem)
    if weak and _BATCH in named:
        problem = "cannot be swept with weak scaling, which derives it from the GPU count"
        yield Fault(_BATCH, problem, "remove this key from the sweep, or turn off weak scaling")


def _adjustments(
    plan: Plan, keys: tuple[str, ...], *, weak: bool
) -> tuple[dict[str, Any], list[str]]:
    """Further changes at every point, and the notes that say so."""
    notes = []
    extra: dict[str, Any] = {}
    has_other_replicas = not {*_MACHINE, *_REPLICA}.isdisjoint(keys)
    has_other_size = not set(_MACHINE).isdisjoint(keys)
    if _DATA not in keys and has_other_replicas:
        if "data" in plan.parallelism.model_fields_set:
            extra[_DATA] = None
            notes.append(
                f"the plan's {_DATA} = {plan.parallelism.data} is ignored: it is"
                " derived from the GPU count"
            )
        else:
            notes.append(f"{_DATA} is derived from the GPU count")
    if _DATA in keys and not has_other_size:
        notes.append(
            f"the cluster stays at {plan.world_size} GPUs, which {_DATA} must match;"
            " sweep cluster.nodes to vary the GPU count"
        )
    if weak:
        per_device = Fraction(plan.batch.global_, plan.world_size)
        notes.append(f"weak scaling: {_BATCH} is {per_device} per GPU, as in the plan")
        if not has_other_size:
            notes.append("no swept key changes the GPU count, so the batch size is constant")
    elif has_other_size and _BATCH not in keys:
        notes.append(f"strong scaling: {_BATCH} = {plan.batch.global_} at every point")
    return extra, notes


def _without_idle(plan: Plan, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Changes that leave out what says nothing at a point's zero."""
    zero = settings.get(_ZERO)
    if not isinstance(zero, int) or isinstance(zero, bool):
        return {}
    changes = left_out(plan.parallelism, zero)
    return {key: value for key, value in changes.items() if key not in settings}


def _idle_notes(plan: Plan, settings: Iterable[Mapping[str, Any]]) -> list[str]:
    """Keys that are left out at a zero, a line each."""
    where: dict[str, dict[str, None]] = {}
    for setting in settings:
        for key in _without_idle(plan, setting):
            where.setdefault(key, {})[str(setting[_ZERO])] = None
    return [
        f"the plan's {key} is ignored where it does not apply, at zero = {', '.join(values)}"
        for key, values in where.items()
    ]


def _asked(
    plan: Plan, settings: Mapping[str, Any], extra: Mapping[str, Any], engine: Engine, *, weak: bool
) -> Question | Point:
    """What to predict at a point; the point itself where there is no such plan."""
    devices = _num_devices(plan, settings)
    changes = {**extra, **_without_idle(plan, settings), **settings}
    if weak and devices is not None:
        batch = Fraction(plan.batch.global_ * devices, plan.world_size)
        if batch.denominator != 1:
            per_device = Fraction(plan.batch.global_, plan.world_size)
            reason = f"{_BATCH}: {per_device} samples per GPU x {devices} GPUs is not an integer"
            return Point(
                settings=settings, devices=devices, plan=None, status="invalid", reason=reason
            )
        changes[_BATCH] = int(batch)
    return Question(plan, settings, changes, engine, devices)


def _num_devices(plan: Plan, settings: Mapping[str, Any]) -> int | None:
    """Nodes x devices per node at a point, None if they are no degrees."""
    cluster = plan.cluster
    nodes = settings.get(_MACHINE[0], cluster.nodes)
    per_node = settings.get(_MACHINE[1], cluster.devices_per_node)
    if not (isinstance(nodes, int) and isinstance(per_node, int)):
        return None
    return nodes * per_node if min(nodes, per_node) > 0 else None
