"""Find the keys that a plan sets but that do not affect its prediction.

Every key whose explicit value is not the default of the schema or of the plan's library
goes through three checks:

1. `_REQUIREMENTS` lists the features that a key needs. Without one, the key is unused.
2. `_ALWAYS_USED` keys define the job, so they are not examined further.
3. Any other key, including one added to the schema later, is removed and the plan is
   predicted again. If that is slow, only `[model]` and `[training]` keys are tried, on an
   ideal non-blocking network. If that is slow too, none are.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Literal, NamedTuple, TypeVar, get_args, get_origin

from rehearsal.models.operators.convolution import Convolution
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.memory.quantized_loading import shards_after_loading
from rehearsal.simulator.planning.libraries.plan_defaults import list_library_keys
from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.planning.model_setup.model_builder import VISION_KEYS
from rehearsal.simulator.planning.model_setup.moe_implementation import has_experts
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_switch
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.precision.low_precision import LOW_PRECISION_FORMATS
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.section_registry import ARRAY_TABLES, SECTIONS
from rehearsal.simulator.planning.specs.sharding import stores_fp8_params
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.topologies.hardware import RDMA_KINDS

_AnyPlan = TypeVar("_AnyPlan", bound=PlanFile)
_Outcome = tuple[PlanFile, tuple[Callable[[], object], ...]]
"""The resolved plan, and functions that compute the prediction's metrics, cheapest first."""

_NO_EFFECT_REASON = "the prediction is the same without it"

_MAX_KEYS_TRIED = 64  # keys removed per plan
_MAX_PASSES = 4096  # stages x micro-batches in flight
_PASSES_PER_OVERLAPPED_LAYER = 3  # equivalent simulation cost
_MAX_LAYERS = 1000
_MAX_DEVICES = 32  # where links or workers are simulated one by one
_MAX_LOCAL_STEPS = 64  # per worker between two exchanges


class _Requirement(NamedTuple):
    """A feature that some plan keys need, and the reason to print if the plan lacks it."""

    is_met: Callable[[ResolvedPlan], bool]
    reason: str
    keys: Mapping[str, str]  # space-separated names, by table


def _has_encoders(plan: ResolvedPlan) -> bool:
    shape = plan.built_model.shape
    return bool(shape and (shape.vision or shape.idle_encoders))


_REQUIREMENTS = (
    _Requirement(
        lambda plan: find_backend(plan.training.library, plan.training.tool) is not None,
        "training.library is not a library that this tool runs on",
        {"training": "tool"},
    ),
    _Requirement(
        lambda plan: bool(plan.model.lora_rank),
        "there is no LoRA",
        {"training": "frozen_precision"},
    ),
    _Requirement(
        shards_after_loading,
        "no weights of bitsandbytes are sharded",
        {"training": "load_on_host"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.tensor > 1,
        "there is no tensor parallelism",
        {
            "parallelism": "overlap_tensor async_tensor scatter_sends distribute_saved_activations",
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
        lambda plan: plan.sharding is not None and plan.sharding.num_shard_replicas > 1,
        "there is no hybrid sharding (HSDP)",
        {"parallelism": "all_reduce_each"},
    ),
    _Requirement(
        lambda plan: has_experts(plan.built_model),
        "the model has no routed experts",
        {"training": "grouped_gemm stacked_experts permute_fusion router_fusion moe_dispatcher"},
    ),
    _Requirement(
        lambda plan: plan.training.grouped_gemm in {None, "loop"} or bool(plan.model.lora_rank),
        'grouped_gemm is not "loop"',
        {"training": "stacked_experts"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.expert > 1,
        "there is no expert parallelism",
        {"training": "dispatch_precision shared_expert_overlap"},
    ),
    _Requirement(
        lambda plan: stores_fp8_params(plan.source),
        "it is modelled only for FP8 with ZeRO-1 and without LoRA",
        {"training": "fp8_param_gather"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.expert > 1 or plan.parallelism.tensor > 1,
        "there is no expert parallelism",
        {"training": "moe_dispatcher"},
    ),
    _Requirement(
        lambda plan: plan.moe_dispatcher != "hybridep",
        "HybridEP permutes the tokens itself",
        {"training": "permute_fusion"},
    ),
    _Requirement(
        lambda plan: not plan.training.cuda_graph,
        "training.cuda_graph captures the whole step",
        {"training": "cuda_graph_modules"},
    ),
    _Requirement(
        lambda plan: plan.training.precision in LOW_PRECISION_FORMATS,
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
        lambda plan: plan.parallelism.recompute != "none" or bool(plan.parallelism.layers),
        "there is no activation checkpointing",
        {"parallelism": "recompute_stops"},
    ),
    _Requirement(
        lambda plan: "fp32" not in {plan.training.parameter_precision, plan.training.precision},
        "the parameters are stored in fp32 (training.parameter_precision)",
        {"training": "master_weights"},
    ),
    _Requirement(
        lambda plan: plan.training.optimizer == "adam",
        'the optimizer is not "adam"',
        {"training": "foreach"},
    ),
    _Requirement(
        lambda plan: plan.training.objective != "supervised",
        "supervised training has no reference model",
        {"training": "reference_model"},
    ),
    _Requirement(
        lambda plan: plan.parallelism.schedule == "zb-auto",
        'the schedule is not "zb-auto"',
        {"parallelism": "memory_limit"},
    ),
    _Requirement(
        _has_encoders,
        "the checkpoint has no vision or audio encoder",
        {"model": "load_encoders"},
    ),
    _Requirement(
        lambda plan: bool(plan.model.images_per_sample),
        "there are no images (model.images_per_sample)",
        {"model": " ".join(VISION_KEYS[1:])},
    ),
    _Requirement(
        lambda plan: plan.training.optimizer == "lbfgs",
        'the optimizer is not "lbfgs"',
        {"training": "history"},
    ),
    _Requirement(
        lambda plan: plan.optimizer.projection is not None,
        "the optimizer is neither GaLore nor APOLLO",
        {"training": "projection_rank"},
    ),
    _Requirement(
        lambda plan: any(
            isinstance(operator, Convolution)
            for layer in set(plan.built_model.layers)
            for operator in layer.operators
        ),
        "the model has no convolutions",
        {"training": "convolution channels_last"},
    ),
    _Requirement(
        lambda plan: plan.built_cluster.gpus_per_node > 1 or plan.cluster.has_graph,
        "each node has one device",
        {"cluster": "fabric nvls"},
    ),
    _Requirement(
        lambda plan: (
            plan.cluster.nodes > 1
            or plan.cluster.has_graph
            or plan.synchronization.scheme != "all-reduce"
        ),
        "there is one node",
        {"cluster.network": "link nics_per_node bandwidth latency window ring_step bus_bandwidth"},
    ),
    _Requirement(
        lambda plan: plan.cluster.nodes > 1 and plan.built_cluster.network.uses_sockets,
        "no link between nodes uses TCP",
        {"cluster.network": "sockets"},
    ),
    _Requirement(
        lambda plan: plan.cluster.nodes > 1 and plan.built_cluster.network.kind in RDMA_KINDS,
        "no link between nodes uses RDMA",
        {"cluster.network": "queue_pairs"},
    ),
    _Requirement(
        lambda plan: bool(plan.cluster.network and plan.cluster.network.multipath == "hashed"),
        'only ECMP tells queue pairs apart, and cluster.network.multipath is not "hashed"',
        {"cluster.network": "queue_pairs"},
    ),
    _Requirement(
        lambda plan: count_sites(plan.cluster) > 1,
        "there is one site",
        {"cluster.sites": "bandwidth latency", "parallelism": "site_axis"},
    ),
    _Requirement(
        lambda plan: plan.batch.mean_length is not None or plan.source.rollout is not None,
        "batch.mean_length is not set, so all samples have the full length",
        {"batch": "padding attends_across_samples"},
    ),
    _Requirement(
        lambda plan: plan.batch.padding == "packed",
        'batch.padding is not "packed"',
        {"batch": "attends_across_samples"},
    ),
    _Requirement(
        lambda plan: plan.source.rollout is None,
        "[rollout] sets the lengths of the samples",
        {"batch": "mean_length length_deviation"},
    ),
    _Requirement(
        lambda plan: bool(plan.source.rollout and plan.source.rollout.max_staleness),
        "rollout.max_staleness is 0",
        {"rollout": "in_flight_updates"},
    ),
    _Requirement(
        lambda plan: plan.world_size > 1 or plan.synchronization.scheme != "all-reduce",
        "there is one device",
        {"synchronization": "algorithm overlap ring_order"},
    ),
)

_ALWAYS_USED = {
    "model": "name family file layers hidden heads feed_forward sequence_length"
    " vocabulary experts top_k widths image images_per_sample lora_rank",
    "batch": "global micro",
    "parallelism": "tensor pipeline context data expert virtual_stages site_axis",
    "training": "library tool",
    "synchronization": "scheme arguments bound backups n_push n_fetch",
    "cluster": "device nodes gpus_per_node gpus profile topology_file jitter",
    "cluster.pauses": "every lasts",
    "cluster.network": "link",
    "cluster.sites": "count nodes bandwidth latency",
    "expect": "step_time memory_peak mfu samples_per_s tokens_per_s",
    "imported": "format transport guesses dropped max_prompt_length",
}


class _PlanEntry(NamedTuple):
    """The location of a user-set plan value, or of one `[[section]]` entry (`field` is None)."""

    path: tuple[str | int, ...]
    field: Any  # pydantic's description of the key

    @property
    def name(self) -> str:
        """Dotted key, such as `cluster.stragglers[0].slowdown`."""
        path_parts = (f"[{part}]" if isinstance(part, int) else f".{part}" for part in self.path)
        return "".join(path_parts)[1:]

    def is_in(self, keys: Mapping[str, str]) -> bool:
        """Return whether this key is in `keys`, which maps sections to space-separated names."""
        section, _, name = self.name.rpartition(".")
        return name in keys.get(section, "").split()


def find_unused_keys(plan: ResolvedPlan, engine: Engine = "event", seed: int = 0) -> dict[str, str]:
    """Map each user-set plan key that does not affect the prediction to the reason why."""
    reason_by_key = {}
    keys_to_try = []
    for key in _iter_changed_keys(plan.source):
        unmet = (
            requirement
            for requirement in _REQUIREMENTS
            if key.is_in(requirement.keys) and not requirement.is_met(plan)
        )
        if missing_requirement := next(unmet, None):
            reason_by_key[key.name] = missing_requirement.reason
        elif not key.is_in(_ALWAYS_USED):
            keys_to_try.append(key)
    if not _is_quick_to_predict(plan):
        # The effect of these keys does not depend on the topology.
        keys_to_try = [key for key in keys_to_try if key.path[0] in {"model", "training"}]
        plan = resolve_plan(with_ideal_switch(plan.source)) if keys_to_try else plan
        if not _is_quick_to_predict(plan):
            return reason_by_key

    def predict_outcome(variant: Plan) -> _Outcome:
        prediction = predict(plan if variant is plan.source else variant, engine=engine, seed=seed)
        return prediction.plan, (
            lambda: prediction.step_time_s,
            lambda: prediction.memory.parts(),  # noqa: PLW0108 - memory is computed lazily
            prediction.to_json,
        )

    if plan.cluster.jitter or plan.cluster.pauses:
        # A run without noise is far shorter, and noise does not undo the effect of a key.
        steady = plan.source.replace({"cluster.jitter": None, "cluster.pauses": None})
        suspects = _try_removing_keys(steady, keys_to_try, predict_outcome)
        keys_to_try = [key for key in keys_to_try if key.name in suspects]
    return reason_by_key | _try_removing_keys(plan.source, keys_to_try, predict_outcome)


def find_unused_keys_with(
    plan: _AnyPlan, to_json: Callable[[_AnyPlan], dict[str, Any]]
) -> dict[str, str]:
    """Find the unused keys of a benchmark plan, which the function `to_json` predicts."""
    keys = [key for key in _iter_changed_keys(plan) if not key.is_in(_ALWAYS_USED)]
    cluster: ClusterSection = vars(plan)["cluster"]
    if cluster.has_graph and cluster.num_devices > _MAX_DEVICES:
        return {}
    return _try_removing_keys(plan, keys, lambda variant: (variant, (to_json(variant).copy,)))


def _iter_changed_keys(plan: PlanFile) -> Iterator[_PlanEntry]:
    """Yield the explicit keys that differ from the schema's default or from the library's."""
    library_keys = list_library_keys(vars(plan)) if isinstance(plan, Plan) else []
    for key, is_default in _iter_explicit_keys(plan):
        if not is_default or (key.name in library_keys and _overrides_library(plan, key)):
            yield key


def _overrides_library(plan: PlanFile, key: _PlanEntry) -> bool:
    """Return whether the library would replace the schema's default for a key."""
    try:
        return bool(_get_value(_with_value(plan, key, None), key) != key.field.default)
    except RehearsalError:  # the plan needs the key
        return False


def _iter_explicit_keys(
    section: Any, path: tuple[str | int, ...] = ()
) -> Iterator[tuple[_PlanEntry, bool]]:
    """Yield each key set in a section or below it, and whether it has the schema's default."""
    for attribute, field in type(section).model_fields.items():
        if attribute not in section.model_fields_set:
            continue
        value = getattr(section, attribute)
        key = _PlanEntry((*path, field.alias or attribute), field)
        if key.name in ARRAY_TABLES:
            for index, array_entry in enumerate(value):
                yield _PlanEntry((*key.path, index), None), False
                yield from _iter_explicit_keys(array_entry, (*key.path, index))
        elif key.name in SECTIONS and value is not None:
            yield from _iter_explicit_keys(value, key.path)
        elif path and value is not None:
            yield key, value == field.default


def _is_quick_to_predict(plan: ResolvedPlan) -> bool:
    """Return whether a prediction takes about a tenth of a second or less.

    It judges by the plan's size instead of timing a run, so the answer is deterministic.
    """
    parallelism = plan.parallelism
    num_blocks = plan.built_model.num_blocks
    passes_per_microbatch = parallelism.num_stages
    if parallelism.overlaps_passes:  # they are simulated layer by layer
        passes_per_microbatch = _PASSES_PER_OVERLAPPED_LAYER * num_blocks
    in_flight = min(plan.num_microbatches, 4 * parallelism.pipeline)
    if plan.source.rollout:
        return False
    if num_blocks > _MAX_LAYERS or passes_per_microbatch * in_flight > _MAX_PASSES:
        return False
    if not (plan.simulates_workers or plan.cluster.has_graph or plan.cluster.shared_cores):
        return True
    sync = plan.synchronization
    period = max(sync.period * sync.global_period, sync.n_push, sync.n_fetch, sync.bound)
    num_local_steps = period * plan.num_microbatches
    return plan.world_size <= _MAX_DEVICES and num_local_steps <= _MAX_LOCAL_STEPS


def _try_removing_keys(
    plan: _AnyPlan, keys: list[_PlanEntry], predict_outcome: Callable[[_AnyPlan], _Outcome]
) -> dict[str, str]:
    """Return the plan keys whose removal leaves the prediction unchanged, with the reason."""

    def outcome_with(key: _PlanEntry, value: Any) -> _Outcome | None:
        try:
            return predict_outcome(_with_value(plan, key, value))
        except RehearsalError:
            return None

    if not keys:
        return {}
    reason_by_key: dict[str, str] = {}
    # The prediction itself reports an error. A lazy metric, such as the cost, may raise it too.
    with suppress(RehearsalError):
        baseline = predict_outcome(plan)
        for key in keys[:_MAX_KEYS_TRIED]:
            is_in_unused_entry = key.name.rpartition(".")[0] in reason_by_key
            if not is_in_unused_entry and _is_unused(key, baseline, partial(outcome_with, key)):
                reason_by_key[key.name] = _NO_EFFECT_REASON
    return reason_by_key


def _is_unused(
    key: _PlanEntry, baseline: _Outcome, outcome_with: Callable[[Any], _Outcome | None]
) -> bool:
    """Return whether the prediction is the same without a plan key.

    A key whose value equals the derived default counts as used.
    """
    outcome_without = outcome_with(None)
    if outcome_without is None:
        return False
    if key.field is None:
        return _are_same(baseline, outcome_without)
    value = _get_value(baseline[0], key)
    # Compare the values first, because proving two outcomes equal computes every metric.
    if value == _get_value(outcome_without[0], key) or not _are_same(baseline, outcome_without):
        return False
    if key.field.default not in {None, "auto"}:
        return True
    # The plan does not record this derived default, so test whether any value matters.
    is_number = type(value) in {int, float}
    other_choices = [choice for choice in _choices(key.field.annotation) if choice != value]
    other_values = [2 * value] if is_number else other_choices
    return all(
        _are_same(baseline, alternative)
        for alternative in map(outcome_with, other_values)
        if alternative
    )


def _with_value(plan: _AnyPlan, key: _PlanEntry, value: Any) -> _AnyPlan:
    """Return the plan with another value for a key; None removes the key."""
    section, *inner_path, leaf = key.path
    section_data = subsection = getattr(plan, str(section)).model_dump(
        mode="json", by_alias=True, exclude_unset=True, exclude_none=True
    )
    for path_part in inner_path:
        subsection = subsection[path_part]
    if value is None:
        del subsection[leaf]
    else:
        subsection[leaf] = value
    if inner_path == ["node"] and not subsection:
        del section_data["node"]  # even an empty table enables the intra-node graph
    return plan.replace({str(section): section_data})


def _get_value(plan: PlanFile, key: _PlanEntry) -> Any:
    value: Any = plan.model_dump(by_alias=True)
    for part in key.path:
        value = value and value[part]
    return value


def _choices(annotation: Any) -> list[Any]:
    """Return all values of a Boolean or enumerated type, and none for other types."""
    if annotation is bool:
        return [False, True]
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    if get_origin(annotation) is tuple:
        return []
    return [value for member_type in get_args(annotation) for value in _choices(member_type)]


def _are_same(outcome: _Outcome, other_outcome: _Outcome) -> bool:
    """Return whether all metrics of two predictions agree to nine significant digits."""
    pairs = zip(outcome[1], other_outcome[1], strict=True)
    return all(_rounded(metric()) == _rounded(other_metric()) for metric, other_metric in pairs)


def _rounded(data: object) -> object:
    if isinstance(data, dict):
        data = {**data, "provenance": None}  # it contains the plan's hash
    return json.loads(json.dumps(data), parse_float=lambda text: f"{float(text):.9g}")
