"""Finds the keys that a plan writes and that do not change its prediction.

Every written key whose value is not the default goes through three stages:

1. `_REQUIREMENTS` names features that the key needs. Without one, the key is unused.
2. `_ALWAYS_USED` keys define the job, so they are not examined further.
3. Any other key, including one added to the schema later, is left out and the plan is
   predicted again. Where that takes long (`_is_quick`), only keys of `[model]` and
   `[training]` are tried, on a switch, and none if that takes long too.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Literal, NamedTuple, TypeVar, get_args, get_origin

from rehearsal.models.operators.convolution import Convolution
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.ideal_switch import on_a_switch
from rehearsal.simulator.planning.narrow_formats import NARROW_FORMATS
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.index import ARRAYS, SECTIONS
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import Engine

_AnyPlan = TypeVar("_AnyPlan", bound=PlanFile)
_Outcome = tuple[PlanFile, tuple[Callable[[], object], ...]]
"""The plan as it was predicted, and lazy figures of the prediction, cheapest first."""

_SAME_WITHOUT = "the prediction is the same without it"

_MOST_TRIALS = 64  # keys of one plan that are left out in turn
_MOST_PASSES = 4096  # stages x micro-batches in flight
_PER_PAIRED_LAYER = 3  # passes that cost as much
_MOST_LAYERS = 1000
_MOST_DEVICES = 32  # where links or workers are simulated one by one
_MOST_STEPS = 64  # of a worker between two exchanges


class _Requirement(NamedTuple):
    """A feature, what to say if a plan lacks it, and the keys that need it."""

    is_met: Callable[[Plan], bool]
    reason: str
    keys: Mapping[str, str]  # blank-separated names, by table


_REQUIREMENTS = (
    _Requirement(
        lambda plan: plan.parallelism.tensor > 1,
        "there is no tensor parallelism",
        {
            "parallelism": "overlap_tensor async_tensor scatter_sends recompute_divided",
            "training": "loss_parallel",
        },
    ),
    _Requirement(
        lambda plan: plan.parallelism.context > 1,
        "there is no context parallelism",
        {"parallelism": "context_method context_balanced"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.num_stages > 1,
        "there is no pipeline parallelism",
        {"parallelism": "balance overlap_sends scatter_sends order"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.zero == 3 and plan.parallelism.num_stages == 1,
        "there is no ZeRO-3 without a pipeline",
        {"parallelism": "fsdp_version root_embeddings"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.expert > 1,
        "there is no expert parallelism",
        {"training": "dispatch_precision moe_dispatcher"},
    ),
    _Requirement(
        lambda plan: plan.training.precision in NARROW_FORMATS,
        "the precision is not FP8 or FP4",
        {"training": "quantized"},
    ),
    _Requirement(
        lambda plan: (
            plan.parallelism.recompute == "selective"
            or any(rule.recompute == "selective" for rule in plan.parallelism.layers)
        ),
        'recompute is not "selective"',
        {"parallelism": "recompute_modules"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.schedule == "zb-auto",
        'the schedule is not "zb-auto"',
        {"parallelism": "memory_limit"},
    ),
    _Requirement(
        lambda plan: plan.training.optimizer == "lbfgs",
        'the optimizer is not "lbfgs"',
        {"training": "history"},
    ),
    _Requirement(
        lambda plan: any(
            isinstance(operator, Convolution)
            for layer in set(plan.build_model().layers)
            for operator in layer.operators
        ),
        "the model has no convolutions",
        {"training": "convolution channels_last"},
    ),
    _Requirement(
        lambda plan: plan.build_cluster().devices_per_node > 1 or plan.cluster.has_graph,
        "each node has one device",
        {"cluster": "fabric switch_sums"},
    ),
    _Requirement(
        lambda plan: (
            plan.cluster.nodes > 1
            or plan.cluster.has_graph
            or plan.synchronization.scheme != "all-reduce"
        ),
        "there is one node",
        {"cluster.network": "link adapters_per_node bandwidth latency"},
    ),
    _Requirement(
        lambda plan: plan.batch.mean_length is not None,
        "batch.mean_length is not set, so all samples have the full length",
        {"batch": "padding"},
    ),
    _Requirement(
        lambda plan: plan.world_size > 1 or plan.synchronization.scheme != "all-reduce",
        "there is one device",
        {"synchronization": "algorithm overlap ring_order"},
    ),
)

_ALWAYS_USED = {
    "model": "name family file layers hidden heads feed_forward sequence_length"
    " vocabulary experts top_k widths image adapter_rank",
    "batch": "global micro",
    "parallelism": "tensor pipeline context data expert virtual_stages",
    "training": "library",
    "synchronization": "scheme",
    "cluster": "device nodes devices_per_node profile topology_file",
    "cluster.network": "link",
    "expect": "step_time memory_peak mfu samples_per_s tokens_per_s",
}


class _Key(NamedTuple):
    """A written value, or a whole entry of an array of tables (`field` is None)."""

    path: tuple[str | int, ...]
    field: Any  # pydantic's description of the key

    @property
    def name(self) -> str:
        """Dotted key, such as `cluster.stragglers[0].slowdown`."""
        parts = (f"[{p}]" if isinstance(p, int) else f".{p}" for p in self.path)
        return "".join(parts)[1:]

    def is_in(self, keys: Mapping[str, str]) -> bool:
        """Whether a mapping of tables to blank-separated names lists it."""
        table, _, name = self.name.rpartition(".")
        return name in keys.get(table, "").split()


def unused_keys(plan: Plan, engine: Engine = "event", seed: int = 0) -> dict[str, str]:
    """Written keys that do not change the prediction, each with the reason."""
    unused, uncertain = {}, []
    for key in _written(plan):
        needs = (need for need in _REQUIREMENTS if key.is_in(need.keys))
        if missing := next((need for need in needs if not need.is_met(plan)), None):
            unused[key.name] = missing.reason
        elif not key.is_in(_ALWAYS_USED):
            uncertain.append(key)
    if not _is_quick(plan):
        # What these keys do is independent of the topology.
        uncertain = [key for key in uncertain if key.path[0] in {"model", "training"}]
        plan = on_a_switch(plan) if uncertain else plan
        if not _is_quick(plan):
            return unused

    def outcome(changed: Plan) -> _Outcome:
        found = predict(changed, engine=engine, seed=seed)
        return found.plan, (
            lambda: found.step_time_s,
            lambda: found.memory.parts(),  # noqa: PLW0108 - memory is computed lazily
            found.to_json,
        )

    return unused | _tried(plan, uncertain, outcome)


def unused_keys_of(plan: _AnyPlan, to_json: Callable[[_AnyPlan], dict[str, Any]]) -> dict[str, str]:
    """The same for a collective or a similarity search, which `to_json` predicts."""
    keys = [key for key in _written(plan) if not key.is_in(_ALWAYS_USED)]
    cluster: ClusterSection = vars(plan)["cluster"]
    if cluster.has_graph and cluster.num_devices > _MOST_DEVICES:
        return {}
    return _tried(plan, keys, lambda each: (each, (to_json(each).copy,)))


def _written(table: Any, path: tuple[str | int, ...] = ()) -> Iterator[_Key]:
    """Keys of a table and of those in it that are written with no default value."""
    for attribute, field in type(table).model_fields.items():
        if attribute not in table.model_fields_set:
            continue
        value, key = (getattr(table, attribute), _Key((*path, field.alias or attribute), field))
        if key.name in ARRAYS:
            for index, entry in enumerate(value):
                yield _Key((*key.path, index), None)
                yield from _written(entry, (*key.path, index))
        elif key.name in SECTIONS and value is not None:
            yield from _written(value, key.path)
        elif path and value != field.default:
            yield key


def _is_quick(plan: Plan) -> bool:
    """Whether a prediction takes about a tenth of a second or less.

    Sizes decide, not a clock, so that a plan always gets the same notes.
    """
    mesh, blocks = plan.parallelism, plan.build_model().num_blocks
    # Paired passes are simulated layer by layer.
    parts = _PER_PAIRED_LAYER * blocks if mesh.passes_overlap else mesh.num_stages
    in_flight = min(plan.num_microbatches, 4 * mesh.pipeline)
    if blocks > _MOST_LAYERS or parts * in_flight > _MOST_PASSES:
        return False
    if not (plan.is_run or plan.cluster.has_graph or plan.cluster.shared_cores):
        return True
    sync = plan.synchronization
    period = max(sync.period * sync.global_period, sync.n_push, sync.n_fetch, sync.bound)
    steps = period * plan.num_microbatches
    return plan.world_size <= _MOST_DEVICES and steps <= _MOST_STEPS


def _tried(
    plan: _AnyPlan, keys: list[_Key], outcome: Callable[[_AnyPlan], _Outcome]
) -> dict[str, str]:
    """Those of `keys` without which the plan has the same outcome."""

    def changed(key: _Key, value: Any) -> _Outcome | None:
        try:
            return outcome(_with(plan, key, value))
        except RehearsalError:
            return None

    if not keys:
        return {}
    try:
        own = outcome(plan)
    except RehearsalError:  # which the prediction itself reports
        return {}
    unused: dict[str, str] = {}
    for key in keys[:_MOST_TRIALS]:
        is_in_unused_entry = key.name.rpartition(".")[0] in unused
        if not is_in_unused_entry and _is_unused(key, own, partial(changed, key)):
            unused[key.name] = _SAME_WITHOUT
    return unused


def _is_unused(key: _Key, own: _Outcome, changed: Callable[[Any], _Outcome | None]) -> bool:
    """Whether the outcome is the same without a key.

    A key that states the value that is derived anyway counts as used.
    """
    without = changed(None)
    if without is None:
        return False
    if key.field is None:
        return _are_same(own, without)
    value = _value(own[0], key)
    # Values first: equal outcomes are only known after every figure is computed.
    if value == _value(without[0], key) or not _are_same(own, without):
        return False
    if key.field.default not in {None, "auto"}:
        return True
    # The plan does not record what is derived here, so try whether any value matters.
    is_number = type(value) in {int, float}
    values = [2 * value] if is_number else _choices(key.field.annotation)
    return all(_are_same(own, other) for other in map(changed, values) if other)


def _with(plan: _AnyPlan, key: _Key, value: Any) -> _AnyPlan:
    """The plan with another value of a key; None leaves the key out."""
    top, *inner, last = key.path
    changed = table = getattr(plan, str(top)).model_dump(
        mode="json", by_alias=True, exclude_unset=True, exclude_none=True
    )
    for part in inner:
        table = table[part]
    if value is None:
        del table[last]
    else:
        table[last] = value
    if inner == ["node"] and not table:
        del changed["node"]  # even an empty one asks for a graph inside the node
    return plan.replace({str(top): changed})


def _value(plan: PlanFile, key: _Key) -> Any:
    value: Any = plan.model_dump(by_alias=True)
    for part in key.path:
        value = value and value[part]
    return value


def _choices(annotation: Any) -> list[Any]:
    """All values of a Boolean or enumerated type; none of other types."""
    if annotation is bool:
        return [False, True]
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    if get_origin(annotation) is tuple:
        return []
    return [value for part in get_args(annotation) for value in _choices(part)]


def _are_same(first: _Outcome, second: _Outcome) -> bool:
    """Whether all figures agree to nine digits."""
    pairs = zip(first[1], second[1], strict=True)
    return all(_rounded(one()) == _rounded(other()) for one, other in pairs)


def _rounded(data: object) -> object:
    if isinstance(data, dict):
        data = {**data, "provenance": None}  # which has the hash of the plan
    return json.loads(json.dumps(data), parse_float=lambda text: f"{float(text):.9g}")
