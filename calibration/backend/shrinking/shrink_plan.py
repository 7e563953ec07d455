"""Reduce a plan until it runs on this machine in seconds.

The result has the fewest ranks that keep each kind of parallelism and, if the machine allows, a
middle pipeline stage and the direction of rings. The model keeps its architecture, and is the
largest within a FLOP and parameter budget, so that kernels rather than Python dominate the time
where possible.

An uneven split stays uneven. The stages are stated, and a batch that the replicas cannot share
equally gives some of them more micro-batches. The ranks themselves are equally fast.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from rehearsal.calibration.backend.async_training.worker_plans import (
    devices_per_worker,
    find_executed_split,
)
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.plan_key_support import (
    KeyChange,
    apply_backend_overrides,
)
from rehearsal.calibration.backend.plan_support.uneven_split import describe_batch_change
from rehearsal.calibration.backend.shrinking.local_hardware import Hardware
from rehearsal.calibration.backend.shrinking.uneven_shares import (
    apportion,
    find_extremes,
    reduce_shares,
    select_indices,
)
from rehearsal.models.built_in.non_transformer_catalogue import IMAGE_KEYS, NON_TRANSFORMERS
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.lockstep import count_lockstep_replicas
from rehearsal.simulator.planning.model_setup.layer_settings import resolve_layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.post_training.objectives import (
    other_reference_name,
    runs_reference_in_step,
    sequences_per_sample,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.batch_balance import (
    find_microbatch_steps,
)
from rehearsal.simulator.planning.variants import list_fixed_sizes, list_scaled_dimensions
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.units import parse_quantity

_STEP_FLOP_BUDGET = {"cpu": 7e9, "cuda": 1e13}  # per core or GPU: about 0.1 s
_CPU_SLOWDOWN = {"fp16": 50, "bf16": 4}  # most have no GEMM kernels for these
_PARAMETERS_PER_CORE = 4e6  # summed over replicas
_BYTES_PER_PARAMETER = 64  # four times Adam's states, to leave room for activations
_MAX_MESSAGE_BYTES = {"cpu": parse_quantity("16 MiB", "B"), "cuda": parse_quantity("1 GiB", "B")}
_SIMPLE_SCHEDULES = ("1f1b", "gpipe", "interleaved")  # one micro-batch per stage fills these
_MAX_VECTORS = 200_000
_MAX_CELLS: int = 1024
_MAX_QUERIES = 200

_REPORT_KEYS = ("run", "expect", "imported")
_HARDWARE_SPECIFIC_KEYS = (
    *("stage_times", "device_step"),
    *("synchronization.bandwidth", "synchronization.latency"),
    *("synchronization.ring_order", "collective.ring_order", "collective.protocol"),
    "similarity_search.scan_rate",
)
_RESIZED_CLUSTER_KEYS = {"device", "nodes", "gpus", "gpus_per_node"}
_UNEVEN_NODE_KEYS = {f"cluster.{name}" for name in ("groups", "stragglers", "jitter", "pauses")}
_STAGES_KEY = "parallelism.stages"
_PARALLEL_LAYOUT_KEYS = ("tensor", "pipeline", "context", "expert", "data", "zero", "schedule")
_ESSENTIAL_KEYS = {
    *(f"parallelism.{name}" for name in (*_PARALLEL_LAYOUT_KEYS, "layers", "sequence", "shard")),
    *("synchronization.scheme", "synchronization.workers", "synchronization.threads"),
    *("model.name", "model.family", "model.file", "training.objective"),
}
"""Keys that define the model, layout or scheme; they are never removed to make a plan run."""

_CANDIDATE_HIDDEN_SIZES = (2048, 1024, 512, 256, 128, 64, 32)
_CHANNEL_DIVISORS = (1, 2, 4, 8, 16, 32, 64, 128)
_IMAGE_SIZES = (128, 64)
_HEAD_WIDTH = 64
_MAX_STAGE_BLOCKS = 2  # of uneven stages
_MAX_EXPERTS = 4  # two on each of two EP ranks

KeyOverrides = dict[str, Any]
"""Plan values by dotted key; None removes a key."""

_PARALLEL_SIZE_KEYS = ("tensor", "pipeline", "context", "expert", "virtual_stages")
_MAX_SYNCHRONIZATION_VALUES = {
    **dict.fromkeys(("period", "global_period", "fragments", "groups"), 2),
    **dict.fromkeys(("n_push", "n_fetch", "softsync", "quorum", "bound"), 2),
    **dict.fromkeys(("prefetch", "overlap_steps", "backups", "backup_portions"), 1),
}
_WORK_ITEMS_PER_WORKER = 4
_MAX_CPU_RANKS = 36  # with degrees above 2: TP 2, PP 3, CP 3, DP 2
_MAX_RANKS_PER_CORE = 6


def _iter_layouts(
    plan: ResolvedPlan, hardware: Hardware, split: WorkSplit
) -> Iterator[KeyOverrides]:
    """Yield overrides for reduced layouts, the most revealing first.

    Two pipeline ranks have no middle stage, and in a ring of two the next rank is also the previous
    one. These degrees are therefore 3, or 4 where 3 is invalid, if the hardware has room.
    """
    parallelism = plan.parallelism
    sync = plan.synchronization
    max_ranks = hardware.num_units
    if hardware.device == "cpu":
        max_ranks = min(_MAX_CPU_RANKS, _MAX_RANKS_PER_CORE * hardware.num_units)
    has_ring_attention = any(
        resolve_layer_settings(parallelism, layer).context_method == "ring"
        for layer in plan.built_model.layers
    )
    has_neighbors = sync.scheme == "gossip" or sync.is_function or sync.centre != "servers"
    degrees = product(
        (3, 4, 2) if parallelism.pipeline > 2 else (2,),
        (3, 4, 2) if parallelism.context > 2 and has_ring_attention else (2,),
        (3, 4, 2) if has_neighbors else (2,),
    )
    for pp_size, cp_size, max_workers in degrees:
        layout = _shrink_layout(plan, split, max_workers, {"pipeline": pp_size, "context": cp_size})
        is_smallest = max(pp_size, cp_size, max_workers) == 2
        if is_smallest or layout["cluster.nodes"] * layout["cluster.gpus_per_node"] <= max_ranks:
            yield layout
    for max_workers in (3, 4):  # some graphs and schemes need more than two workers
        yield _shrink_layout(plan, split, max_workers, {})


def _shrink_layout(
    plan: ResolvedPlan, split: WorkSplit, max_workers: int, max_sizes: Mapping[str, int]
) -> KeyOverrides:
    """Return overrides that cap each parallel size at 2, or at its entry in `max_sizes`."""
    parallelism = plan.parallelism
    sync = plan.synchronization
    parallel_sizes = {
        name: min(getattr(parallelism, name), max_sizes.get(name, 2))
        for name in _PARALLEL_SIZE_KEYS
    }
    ranks_per_replica = (
        parallel_sizes["tensor"] * parallel_sizes["pipeline"] * parallel_sizes["context"]
    )
    overrides: KeyOverrides = {f"parallelism.{name}": size for name, size in parallel_sizes.items()}
    if sync.spec.has_independent_workers:
        num_workers, ranks_per_worker = _shrink_workers(plan, max_workers)
        dp_size = num_workers * ranks_per_worker
        num_nodes = num_workers if plan.cluster.nodes > 1 else 1
        overrides |= _shrink_scheme(plan, num_workers)
    elif sync.scheme != "all-reduce" or sync.compression_between_nodes:
        num_nodes = min(plan.cluster.nodes, parallelism.data, max_workers)  # reduces in two levels
        dp_size = num_nodes * min(max(parallelism.data // plan.cluster.nodes, 1), 2)
        overrides |= _shrink_scheme(plan, dp_size)
    else:
        is_hsdp = parallelism.zero > 0 and 1 < parallelism.shard < parallelism.num_replicas
        needs_2d_mesh = is_hsdp and parallel_sizes["context"] == 1
        if split.microbatches and parallelism.expert > 1:  # an EP group has equal shares
            needs_2d_mesh = True
        num_nodes = 1
        dp_size = min(parallelism.data, 2 * max_workers if needs_2d_mesh else max_workers)
    if plan.source.is_written("parallelism.shard"):
        is_fully_sharded = parallelism.shard == parallelism.num_replicas
        overrides["parallelism.shard"] = None if is_fully_sharded else min(parallelism.shard, 2)
    if parallelism.pipeline > 1:
        overrides[_STAGES_KEY] = None
    num_ranks = dp_size * ranks_per_replica
    if rollout := plan.source.rollout:
        overrides |= {
            "rollout.gpus": min(rollout.gpus, 2),
            "rollout.tensor": 1,
            "rollout.max_staleness": min(rollout.max_staleness, 2),
        }
        num_ranks += overrides["rollout.gpus"]
    return overrides | {
        "parallelism.data": dp_size,
        "cluster.nodes": num_nodes,
        "cluster.gpus_per_node": num_ranks // num_nodes,
    }


def _shrink_workers(plan: ResolvedPlan, max_workers: int) -> tuple[int, int]:
    """Return the reduced number of asynchronous workers, and DP ranks or threads per worker."""
    sync = plan.synchronization
    dp_size = plan.parallelism.data
    num_workers = sync.workers or dp_size
    if sync.scheme == "hogwild":  # every core is a worker
        return max_workers, 1
    if sync.threads:
        return min(num_workers, max_workers), 2
    num_groups = sync.groups or 1
    worker_limit = 2 * max_workers if 1 < num_groups < num_workers else max_workers
    ranks_per_worker = min(dp_size // num_workers, 2) if devices_per_worker(plan) > 1 else 1
    return min(num_workers, worker_limit), ranks_per_worker


def _shrink_scheme(plan: ResolvedPlan, num_workers: int) -> KeyOverrides:
    """Return overrides that cap synchronization periods and the worker and server counts."""
    sync = plan.synchronization
    num_servers = min(sync.servers or 2, 2)
    limits = _MAX_SYNCHRONIZATION_VALUES | {
        "workers": num_workers,
        "servers": num_servers,
        "portions": _WORK_ITEMS_PER_WORKER * num_workers,
    }
    overrides = {
        name: limit
        for name, limit in limits.items()
        if name in sync.model_fields_set and (getattr(sync, name) or 0) > limit
    }
    if sync.workers and "workers" not in sync.model_fields_set:  # derived from the sites
        overrides["workers"] = num_workers
    if sync.scheme == "project-adam":
        overrides["copies"] = min(sync.copies, num_servers)
    return {f"synchronization.{name}": value for name, value in overrides.items()}


def _iter_smaller_models(plan: ResolvedPlan, num_stages: int) -> Iterator[KeyOverrides]:
    """Yield `[model]` overrides for ever smaller models that still fill `num_stages` stages."""
    model_section = plan.model
    model = plan.built_model
    catalogue_entry = NON_TRANSFORMERS.get(model_section.name or "")
    if model.is_captured:  # its operators are recorded at one size
        return
    if model.shape is not None:
        for width in _CANDIDATE_HIDDEN_SIZES:
            yield _shrink_transformer(plan, model.shape, width, num_stages)
    elif model_section.widths:
        for width in _CANDIDATE_HIDDEN_SIZES:
            yield {"widths": [min(layer_width, width) for layer_width in model_section.widths]}
    elif model.family == "lstm":
        num_layers = min(model.num_blocks, max(num_stages, 2))
        for width in _CANDIDATE_HIDDEN_SIZES:
            yield {
                "name": None,  # the dimensions of published LSTMs are fixed
                "family": "lstm",
                "layers": num_layers,
                "hidden": min(model_section.hidden or width, width),
                "sequence_length": min(model.tokens_per_sample, width),
                "vocabulary": min(model_section.vocabulary or 4 * width, 4 * width),
            }
    elif catalogue_entry is not None and catalogue_entry.allowed_overrides == IMAGE_KEYS:
        for channel_divisor, image_size in product(_CHANNEL_DIVISORS, _IMAGE_SIZES):
            yield {
                "image": min(model_section.image or image_size, image_size),
                "thinning": max(model_section.thinning or 1, channel_divisor),
            }


def _shrink_transformer(
    plan: ResolvedPlan, shape: TransformerShape, width: int, num_stages: int
) -> KeyOverrides:
    """Return overrides that cap a transformer's hidden size at `width`; keep GQA, MoE, MLA."""
    num_heads = max(4, width // _HEAD_WIDTH)
    experts = shape.experts
    hidden = min(shape.hidden, width)
    num_dense_layers = min(experts.dense_layers, 1) if experts else 0
    overrides: KeyOverrides = {
        "layers": min(shape.layers, max(num_stages, 2)),
        "sequence_length": min(shape.sequence_length, width),
        "vocabulary": min(shape.vocabulary, 4 * width),
    }
    if shape.hidden > width:
        ffn_ratio = min(max(round(shape.feed_forward / shape.hidden), 1), 4)
        overrides |= {"hidden": width, "heads": num_heads, "feed_forward": ffn_ratio * width}
        # GQA keeps two query heads per KV head. Any other stated count must follow `heads`.
        if shape.latent is None and shape.kv_heads < shape.heads:
            overrides["kv_heads"] = num_heads // 2
        elif plan.model.kv_heads:
            overrides["kv_heads"] = num_heads
        if shape.latent is None and shape.stated_head_dim:
            overrides["head_dim"] = width // num_heads
    # MLA and MoE have dimensions of their own, which shrink with the width but never grow.
    if latent := shape.latent:
        head_dim = width // num_heads
        overrides |= {
            "q_lora_rank": min(latent.q_lora_rank, width // 2),
            "kv_lora_rank": min(latent.kv_lora_rank, width // 4),
            "qk_nope_head_dim": min(latent.qk_nope_head_dim, head_dim),
            "qk_rope_head_dim": min(latent.qk_rope_head_dim, head_dim // 2),
            "v_head_dim": min(latent.v_head_dim, head_dim),
        }
    if experts:
        overrides |= {
            "experts": min(experts.experts, _MAX_EXPERTS),
            "top_k": min(experts.top_k, 2),
            "expert_feed_forward": min(experts.expert_feed_forward, hidden),
        }
        if num_dense_layers:
            overrides["dense_layers"] = num_dense_layers
    return overrides


@dataclass(frozen=True, slots=True)
class ShrunkPlan:
    """A plan scaled down to fit this machine, and the hardware that runs it.

    Fields:
        profile: This machine's calibration profile, if the prediction uses one.
        changes: Keys that differ from the full-size plan.
    """

    plan: PlanFile
    hardware: Hardware
    profile: Path | None
    changes: tuple[KeyChange, ...]


def shrink_plan(
    full_plan: PlanFile | ResolvedPlan, hardware: Hardware, profile: Path | None = None
) -> ShrunkPlan:
    """Scale a training, collective or similarity search plan down to fit `hardware`.

    Args:
        profile: Written by `simulate calibrate`; it replaces the plan's device.

    Raises:
        PlanError: Real runs support no reduced plan with this layout and scheme, or the profile
            lacks its precision.
    """
    resolved = resolve_plan(full_plan) if isinstance(full_plan, Plan) else full_plan
    plan = resolved.source if isinstance(resolved, ResolvedPlan) else resolved
    if isinstance(plan, Plan) and (sizes := list_fixed_sizes(plan) | list_scaled_dimensions(plan)):
        plan = plan.replace(sizes)
    sections = plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    dropped = _remove_hardware(sections)
    sections["cluster"] = {"device": str(profile or plan.cluster.device)}  # type: ignore[attr-defined]
    builder = _SmallPlanBuilder(sections, hardware, profile)
    split = WorkSplit()
    if isinstance(resolved, ResolvedPlan):
        split = find_executed_split(resolved)
        small_plan, overrides, reasons = _shrink_training(resolved, split, builder)
    else:
        assert isinstance(plan, CollectivePlan | SimilaritySearchPlan), "the remaining plan kinds"
        is_collective = isinstance(plan, CollectivePlan)
        overrides = _shrink_collective(plan, hardware) if is_collective else _shrink_search(plan)  # type: ignore[arg-type]
        small_plan, reasons = builder.build(plan, overrides)
    changes = {}
    for key in overrides | reasons:
        planned = _effective_value(plan, key)
        used = _effective_value(small_plan, key)
        if planned != used:
            changes[key] = KeyChange(key, planned, used, reasons.get(key, ""))
    if any(split):
        changes |= {change.key: change for change in _iter_split_changes(split, small_plan)}
    for change in _iter_hardware_changes(dropped, small_plan):
        changes.setdefault(change.key, change)
    return ShrunkPlan(small_plan, hardware, profile, tuple(changes.values()))


def _remove_hardware(sections: dict[str, Any]) -> dict[str, Any]:
    """Remove what describes other hardware from a plan's tables; return it by dotted key."""
    for key in _REPORT_KEYS:
        sections.pop(key, None)
    cluster = sections.pop("cluster", {})
    removed = {
        f"cluster.{name}": value
        for name, value in cluster.items()
        if name not in _RESIZED_CLUSTER_KEYS
    }
    for key in _HARDWARE_SPECIFIC_KEYS:
        section, _, name = key.rpartition(".")
        table = sections.get(section, {}) if section else sections
        if name in table:
            removed[key] = table.pop(name)
    return removed


def _iter_hardware_changes(removed: Mapping[str, Any], small_plan: PlanFile) -> Iterator[KeyChange]:
    """Yield each key of `_remove_hardware` that the reduced plan does not state again."""
    sections = small_plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    for key, planned in removed.items():
        section, _, name = key.rpartition(".")
        used = sections.get(section, {}).get(name)
        if planned and planned != used:
            reason = "it describes other hardware"
            if key in _UNEVEN_NODE_KEYS:
                reason = "this machine's ranks are equally fast"
            yield KeyChange(key, planned, used, reason)


def _iter_split_changes(split: WorkSplit, small_plan: Plan) -> Iterator[KeyChange]:
    """Yield the uneven shares of the full-size plan with those of the reduced plan."""
    stages = small_plan.parallelism.stages
    if split.blocks_per_stage and split.blocks_per_stage != stages:
        yield KeyChange(_STAGES_KEY, split.blocks_per_stage, stages, "")
    if split.microbatches:
        counts = find_executed_split(resolve_plan(small_plan)).microbatches
        counts = counts or (small_plan.num_microbatches,) * small_plan.parallelism.data
        if counts != split.microbatches:
            yield describe_batch_change(split.microbatches, counts)


@dataclass(frozen=True, slots=True)
class _SmallPlanBuilder:
    """Builds scaled-down plans from a full-size plan, with this machine as the cluster."""

    sections: Mapping[str, Any]
    hardware: Hardware
    profile: Path | None

    def build(self, full_plan: Any, overrides: KeyOverrides) -> tuple[Any, dict[str, str]]:
        """Apply `overrides`, drop unsupported keys; return the plan and why each was dropped."""
        overrides = overrides | self._cluster_overrides(full_plan, overrides)
        reasons: dict[str, str] = {}
        # Removing a key can expose further issues, so retry until nothing is removable.
        while True:
            try:
                plan = type(full_plan).from_mapping(self.sections, overrides)
                if isinstance(plan, Plan):
                    # A candidate's overrides already set the full-size plan's choices.
                    check_runnable(freeze_plan(apply_backend_overrides(plan)))
            except PlanError as error:
                removable = {
                    issue.key: issue.problem
                    for issue in error.faults
                    if issue.key not in overrides and self._is_optional(issue)
                }
                if not removable:
                    raise
                overrides = overrides | dict.fromkeys(removable)
                reasons = reasons | removable
            else:
                return plan, reasons

    def _is_optional(self, issue: PlanIssue) -> bool:
        section, _, name = issue.key.partition(".")
        return issue.key not in _ESSENTIAL_KEYS and name in self.sections.get(section, {})

    def _cluster_overrides(self, full_plan: Any, overrides: KeyOverrides) -> KeyOverrides:
        """Return overrides for the links between local ranks and their shared cores."""
        num_nodes = overrides["cluster.nodes"]
        num_ranks = num_nodes * overrides["cluster.gpus_per_node"]
        is_cpu = self.hardware.device == "cpu"
        link = "loopback" if is_cpu else full_plan.cluster.fabric or "pcie-4-x16"
        cluster: KeyOverrides = {"cluster.fabric": link} if is_cpu or not self.profile else {}
        sync = full_plan.synchronization if isinstance(full_plan, Plan) else None
        if num_nodes > 1 or (sync and sync.dedicated_servers):
            cluster["cluster.network.link"] = "loopback"
        if sync and sync.has_threads:  # they need shared memory
            cluster["cluster.fabric"] = "qpi"
        if sync and self.profile and is_cpu:
            if sync.server_device:
                cluster["synchronization.server_device"] = str(self.profile)
            if num_ranks >= self.hardware.num_units and not sync.spec.has_independent_workers:
                cluster["cluster.shared_cores"] = self.hardware.num_units
        return cluster


def _shrink_training(
    plan: ResolvedPlan, split: WorkSplit, builder: _SmallPlanBuilder
) -> tuple[Plan, KeyOverrides, dict[str, str]]:
    """Return the largest scaled-down plan within the compute budget, or else the cheapest."""
    errors: list[PlanError] = []
    for layout_overrides in _iter_layouts(plan, builder.hardware, split):
        valid_candidates = []
        for candidate in _iter_candidates(plan, split, layout_overrides):
            overrides = candidate | _shrink_rollout(plan, candidate)
            overrides |= _shrink_stages(plan, split, candidate)
            try:
                small_plan, reasons = builder.build(plan.source, overrides)
                if split.microbatches and (extra := _count_extra_samples(small_plan)):
                    overrides["batch.global"] += extra
                    small_plan, reasons = builder.build(plan.source, overrides)
            except PlanError as error:
                errors.append(error)
                continue
            cost = _relative_cost(small_plan, builder.hardware)
            valid_candidates.append((cost, (small_plan, overrides, reasons)))
            if cost <= 1:
                break
        if valid_candidates:
            return min(valid_candidates, key=lambda candidate: candidate[0])[1]
    # The error with the fewest issues is about the plan, not about a reduced size.
    issues = min((error.faults for error in errors), key=len)
    raise PlanError([PlanIssue(issue.key, issue.problem, issue.hint) for issue in issues])


def _iter_candidates(
    plan: ResolvedPlan, split: WorkSplit, layout: KeyOverrides
) -> Iterator[KeyOverrides]:
    """Yield plan overrides for one parallel layout, with ever smaller batches and models."""
    parallelism = plan.parallelism
    sync = plan.synchronization
    microbatch_size = plan.batch.micro
    pp_size = layout["parallelism.pipeline"]
    overrides = dict(layout)
    for name in ("zero", "recompute"):  # chosen because memory is short at full size
        is_default = getattr(parallelism, name) == type(parallelism).model_fields[name].default
        if not is_default and name not in parallelism.model_fields_set:
            overrides[f"parallelism.{name}"] = getattr(parallelism, name)
    overrides["training.gradient_precision"] = plan.training.gradient_precision
    if other_reference_name(plan.training):  # only the plan's own model has dimensions to reduce
        overrides["training.reference_model"] = "copy"
    if sync.has_threads:
        overrides["cluster.cores"] = 1
    num_microbatches = min(
        plan.num_microbatches,
        max(pp_size, 2) if parallelism.schedule in _SIMPLE_SCHEDULES else 2 * pp_size,
    )
    if split.microbatches:  # some replicas get more later
        num_microbatches = min(num_microbatches, *split.microbatches)
    num_work_items = overrides.get("synchronization.portions", sync.portions)
    total_microbatches = num_work_items or num_microbatches * layout["parallelism.data"]
    small_size = min(microbatch_size, 2 if plan.built_model.tokens_per_sample > 1 else 8)
    yield overrides | {
        "batch.micro": microbatch_size,
        "batch.global": microbatch_size * total_microbatches,
    }
    overrides |= {"batch.micro": small_size, "batch.global": small_size * total_microbatches}
    yield overrides
    if any(rule.blocks or rule.stage_blocks for rule in parallelism.layers):
        overrides["parallelism.layers"] = _rules_for_first_block(plan)
    if plan.batch.mean_length:
        length_keys = ("mean_length", "length_deviation", "padding")
        overrides |= {f"batch.{name}": None for name in length_keys}
    num_blocks = _count_stages(plan, layout)
    if split.blocks_per_stage:
        shares = _select_stages(split.blocks_per_stage, num_blocks)
        num_blocks = sum(reduce_shares(shares, _MAX_STAGE_BLOCKS))
    for dimensions in _iter_smaller_models(plan, num_blocks):
        if layout["parallelism.context"] == 3 and "sequence_length" in dimensions:
            length = dimensions["sequence_length"]
            dimensions["sequence_length"] = length if length % 3 == 0 else 3 * length // 4
        yield overrides | {f"model.{name}": value for name, value in dimensions.items()}


def _count_stages(plan: ResolvedPlan, layout: KeyOverrides) -> int:
    """Return the virtual stages of a reduced layout."""
    stages_per_rank = plan.parallelism.num_stages // plan.parallelism.pipeline
    pp_size: int = layout["parallelism.pipeline"]
    return pp_size * min(stages_per_rank, 2) if pp_size > 1 else 1


def _select_stages(blocks_per_stage: Sequence[int], num_stages: int) -> list[int]:
    """Return the blocks of a few stages, among them the largest and the smallest."""
    indices = select_indices(len(blocks_per_stage), num_stages, find_extremes(blocks_per_stage))
    return [blocks_per_stage[index] for index in indices]


def _shrink_stages(plan: ResolvedPlan, split: WorkSplit, candidate: KeyOverrides) -> KeyOverrides:
    """Return overrides that state the uneven stages, which equal ranks would not choose."""
    if split.blocks_per_stage is None:
        return {}
    shares = _select_stages(split.blocks_per_stage, _count_stages(plan, candidate))
    num_blocks = candidate.get("model.layers", plan.built_model.num_blocks)
    if num_blocks < sum(shares):
        shares = reduce_shares(shares, _MAX_STAGE_BLOCKS)
    return {_STAGES_KEY: apportion(shares, num_blocks), "parallelism.balance": None}


def _count_extra_samples(plan: Plan) -> int:
    """Return the fewest further samples with which half of the replicas run more micro-batches."""
    parallelism = plan.parallelism
    # The batch of a relaxed scheme must divide evenly, so equal ranks get equal shares of it.
    if plan.batch.balance != "time" or plan.synchronization.spec.has_independent_workers:
        return 0
    group_size = count_lockstep_replicas(parallelism, plan.training, plan.build_model())
    _, step = find_microbatch_steps(parallelism)
    num_groups = parallelism.data // group_size
    return num_groups // 2 * group_size * step * plan.batch.micro


def _shrink_rollout(plan: ResolvedPlan, candidate: KeyOverrides) -> KeyOverrides:
    """Return overrides for one update per RL step, of samples that fit the candidate."""
    rollout = plan.source.rollout
    if rollout is None:
        return {}
    num_samples = candidate["batch.global"]
    group_size = 1 if num_samples % 2 else min(rollout.samples_per_prompt, 2)
    overrides: KeyOverrides = {
        "prompts": num_samples // group_size,
        "samples_per_prompt": group_size,
    }
    length = candidate.get("model.sequence_length", rollout.max_sample_length)
    if length < rollout.max_sample_length:
        prompt_length = max(int(length * rollout.prompt_length / rollout.max_sample_length), 1)
        longest = length - prompt_length
        mean = rollout.response_length or rollout.max_response_length / 2
        overrides |= {
            "prompt_length": prompt_length,
            "response_length": max(round(longest * mean / rollout.max_response_length), 1),
            "max_response_length": longest,
            "lengths_file": None,
        }
    return {f"rollout.{name}": value for name, value in overrides.items()}


def _rules_for_first_block(plan: ResolvedPlan) -> list[KeyOverrides]:
    """Return the `[[parallelism.layers]]` rules, changed to select only the first block."""
    rules = [rule.model_dump(exclude_unset=True) for rule in plan.parallelism.layers]
    selectors = ("blocks", "stage_blocks")
    return [rule | {key: ":1" for key in selectors if rule.get(key)} for rule in rules]


def _relative_cost(plan: Plan, hardware: Hardware) -> float:
    """Return a plan's step FLOPs or parameters over the hardware's budget, whichever is more."""
    model = plan.build_model()
    num_forward_passes = 2 if runs_reference_in_step(plan.training) else 1
    forward_flop = num_forward_passes * model.forward_flop()
    flop = (forward_flop + model.backward_flop()) * plan.batch.global_
    flop *= sequences_per_sample(plan.training)
    if plan.rollout:  # generation and two scoring passes cost as much as the update
        flop *= 2
    num_units = min(hardware.num_units, plan.world_size)
    if hardware.device == "cuda":
        free_bytes = hardware.count_tensor_bytes(plan.cluster.num_devices)
        relative_size = model.parameters * _BYTES_PER_PARAMETER / free_bytes
    else:
        flop *= _CPU_SLOWDOWN.get(plan.training.precision, 1)
        relative_size = (
            model.parameters * plan.parallelism.num_replicas / _PARAMETERS_PER_CORE / num_units
        )
    return max(flop / _STEP_FLOP_BUDGET[hardware.device] / num_units, relative_size)


def _shrink_collective(plan: CollectivePlan, hardware: Hardware) -> KeyOverrides:
    """Return overrides for a smaller message and about one rank per CPU core or GPU."""
    collective_section = plan.collective
    cluster = plan.cluster
    # Named algorithms run on our own sends, whose direction two ranks would not show.
    min_ranks = 4 if collective_section.algorithm != "auto" and hardware.device == "cpu" else 2
    num_ranks = min(plan.num_ranks, max(2 ** (hardware.num_units.bit_length() - 1), min_ranks))
    num_nodes = 1
    if collective_section.algorithm != "auto" and min(cluster.nodes, cluster.gpus_per_node) > 1:
        num_nodes = 2
        num_ranks = max(num_ranks, 4)
    return {
        "collective.size": (
            f"{min(collective_section.size, _MAX_MESSAGE_BYTES[hardware.device]):.0f} B"
        ),
        "collective.calls": min(collective_section.calls, 16),
        "collective.ranks": None,
        "collective.servers": collective_section.servers
        and min(collective_section.servers, num_ranks),
        "cluster.nodes": num_nodes,
        "cluster.gpus_per_node": num_ranks // num_nodes,
    }


def _shrink_search(plan: SimilaritySearchPlan) -> KeyOverrides:
    """Return overrides for a small search index with at most two shards and two replicas."""
    search_section = plan.similarity_search
    num_shards = min(plan.num_shards, 2)
    num_vectors = min(search_section.vectors, _MAX_VECTORS)
    num_cells = int(min(search_section.cells, _MAX_CELLS, num_vectors))
    overrides = {
        "vectors": num_vectors,
        "cells": num_cells,
        "probes": min(search_section.probes, num_cells),
        "batch": min(search_section.batch, _MAX_QUERIES),
        "shards": num_shards,
        **dict.fromkeys(("multi_index", "max_codes", "passing")),  # not run on Faiss
    }
    return {f"similarity_search.{name}": value for name, value in overrides.items()} | {
        "cluster.nodes": 1,
        "cluster.gpus_per_node": num_shards * min(plan.num_replicas, 2),
    }


def _effective_value(plan: PlanFile, key: str) -> Any:
    """Return a key's value, including defaults and the catalogue model's dimensions."""
    section, _, name = key.partition(".")
    value = getattr(plan, section).model_dump(by_alias=True, exclude_none=True).get(name)
    if value is None and section == "model" and isinstance(plan, Plan):
        shape = plan.build_model().shape
        if not shape:
            return None
        for subshape in (shape.experts, shape.latent, shape):
            if isinstance(dimension := getattr(subshape, name, None), int):
                return dimension
    return value
