"""Find the defaults that differ between the rows of a sweep, and that move a result.

Of the rows that share a value of such a key, the least efficient is predicted again with another
row's value. A default that matters only in the others is therefore missed.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import display_key, shortest_name
from rehearsal.simulator.output.table import Column
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.default_nics import count_common_nics
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.listing import list_implied_defaults
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.sweeping.methods import predict_metrics
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, get_run
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio

_MIN_EFFECT: Ratio = 1.05
# These follow from the size of the cluster or of its groups, and are no choice.
_SIZE_KEYS = frozenset(
    {"parallelism.data", "parallelism.shard", "synchronization.workers", "cluster.nodes"}
    | {"cluster.gpus", "cluster.network.spare_hosts", "cluster.sites.count", "cluster.device"}
)


def list_sweep_defaults(
    scalings: Sequence[ScalingData], skipped_keys: Container[str] = ()
) -> list[Column[Any]]:
    """Return the columns of `list_step_defaults` for sweeps that have finished."""
    if any(scaling.is_interrupted for scaling in scalings):
        return []
    points = [point for scaling in scalings for point in scaling.points]
    return list_step_defaults(points, lambda key: key not in skipped_keys, scalings[0].engine)


def list_kept_columns(rows: Sequence[tuple[Any, Mapping[str, Any]]]) -> list[Column[Any]]:
    """Return a column of the kept number of NICs, if its default would differ between rows.

    Args:
        rows: Points, each with the result of `find_kept_nics`.
    """
    counts = {id(point): kept[NICS_KEY] for point, kept in rows if point.plan and kept}
    defaults = set()
    for cluster in (point.plan.cluster for point, _ in rows if id(point) in counts):
        devices = cluster.list_devices()
        link = catalogue.get_link(cluster.network.link)
        defaults.add(
            count_common_nics(devices, cluster.gpus_per_node, link, cluster.network.bandwidth)
        )
    return [_declare_column(NICS_KEY, counts)] if len(defaults) > 1 else []


def list_step_defaults(
    points: Sequence[Any], is_checked: Callable[[str], bool], engine: Engine = "event"
) -> list[Column[Any]]:
    """Return a column for each default that moves a step time, a peak or a cost."""

    def list_ratios(point: Any, key: str, value: Any) -> list[Ratio]:
        own = point.measures
        other = _predict_with(point.plan, key, value, engine)
        costs = [run.cost_usd for run in (other.run, get_run(point)) if run and run.cost_usd]
        ratios = [other.step_time_s / own.step_time_s, *(costs[0] / cost for cost in costs[1:])]
        return [*ratios, other.memory_peak_bytes / own.memory_peak_bytes]

    rows = []
    for point in sorted((p for p in points if p.measures), key=lambda p: -p.measures.mfu):
        defaults = dict(_iter_defaults(point.plan)) | list_implied_defaults(freeze_plan(point.plan))
        defaults.update(item for item in point.measures.worker_choices if item[0] in defaults)
        if point.plan.cluster.is_partial_node:  # its default NICs follow its GPUs, and are idle
            defaults.pop(NICS_KEY, None)
        rows.append((point, {key: value for key, value in defaults.items() if is_checked(key)}))
    return _list_columns(rows, list_ratios)


def list_collective_defaults(points: Sequence[Any]) -> list[Column[Any]]:
    """Return a column for each default that moves the time of a collective."""

    def list_ratios(point: Any, key: str, value: Any) -> list[Ratio]:
        return [predict_collective(point.plan.replace({key: value})).time_s / point.time_s]

    timed = sorted((point for point in points if point.time_s), key=lambda point: point.time_s)
    return _list_columns([(p, dict(_iter_defaults(p.plan))) for p in timed], list_ratios)


@lru_cache(maxsize=256)
def _predict_with(plan: Plan, key: str, value: Any, engine: Engine) -> PointMetrics:
    changed = Variant({key: value}, is_correction=True).apply(plan)
    check_simulation_cost(changed)
    with show_elapsed_time(f"checking the effect of {display_key(key)}"):
        return predict_metrics(resolve_plan(changed), engine)


def _iter_defaults(
    section: Section, prefix: str = "", *, is_stated: bool = True
) -> Iterator[tuple[str, Any]]:
    """Yield each dotted key that a plan or one of its tables does not state, with its value."""
    stated = section.model_fields_set if is_stated else ()
    for name, value in section:
        if isinstance(value, Section):
            yield from _iter_defaults(value, f"{prefix}{name}.", is_stated=name in stated)
        elif prefix and name not in stated and value is not None:
            yield f"{prefix}{name}", value


def _list_columns(
    rows: Sequence[tuple[Any, Mapping[str, Any]]],
    list_ratios: Callable[[Any, str, Any], Sequence[Ratio]],
) -> list[Column[Any]]:
    """Return a column for each default that differs between points and moves a result.

    Args:
        rows: The points that have a prediction, each with its defaults; the least efficient last.
        list_ratios: Returns a point's results with another value of a key, over its own.
    """

    def moves_result(point: Any, key: str, value: Any) -> bool:
        with suppress(RehearsalError):  # the value does not apply to this point
            return any(max(r, 1 / r) > _MIN_EFFECT for r in list_ratios(point, key, value))
        return False

    columns = []
    for key in dict.fromkeys(key for _, each in rows for key in each if key not in _SIZE_KEYS):
        unstated = [row for row in rows if key in row[1] or _is_unset(row[0].plan, key)]
        slowest = {defaults.get(key): point for point, defaults in unstated}
        values = [value for value in slowest if value is not None]
        for own, point in slowest.items():
            other = values[-1] if own == values[0] else values[0]
            if other != own and moves_result(point, key, other):
                columns.append(_declare_column(key, {id(p): d.get(key) for p, d in unstated}))
                break
    return columns


def _is_unset(plan: Section, key: str) -> bool:
    """Return whether a plan has the table of a key, but no value for it."""
    *path, name = key.split(".")
    table: Any = plan
    for table_name in path:
        table = getattr(table, table_name, None)
    return table is not None and getattr(table, name) is None


def _declare_column(key: str, values: Mapping[int, Any]) -> Column[Any]:
    return Column(
        display_key(key),
        shortest_name(key),
        lambda point: values.get(id(point)),
        lambda value: toml_value(value).strip('"'),
        priority=1,
    )
