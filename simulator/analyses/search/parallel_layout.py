"""A parallel layout (TP, PP, DP, ZeRO, ...) and the plan overrides that apply it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from rehearsal.simulator.planning.libraries.registry import resolve_library
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.batch_balance import BATCH_BALANCE_KEY
from rehearsal.simulator.planning.rules.sharding import overrides_for_zero_stage
from rehearsal.simulator.planning.sections.value_types import RANK_ORDERS
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.memory_savers import SAVER_KEYS
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, with_work_split
from rehearsal.simulator.prediction.work_balance import balance_work
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES, can_overlap_passes


class Layout(NamedTuple):
    """The parallelism settings that a search chooses; `LAYOUT_KEYS` has their plan keys.

    The order of the first six fields matters, because callers slice the tuple.

    Fields:
        tensor, pipeline, context, data, expert: The TP, PP, CP, DP and EP sizes.
        micro: Micro-batch size.
        chunks: Virtual stages per pipeline rank.
        sequence: Whether sequence parallelism is on.
        shard: Size of the ZeRO shard group.
        stages: Transformer blocks in each virtual stage.
        generator_gpus: GPUs that only generate; 0 if colocated, None without `[rollout]`.
        generator_tensor: The generators' TP size; None is their default.
        batch_balance: `batch.balance`; None on equal nodes, unless the plan sets it.
        savers: Further dotted keys and their values, without which the layout would not fit.
    """

    nodes: int
    tensor: int
    pipeline: int
    context: int
    data: int
    expert: int
    micro: int
    schedule: str = "1f1b"
    chunks: int = 1
    recompute: str = "none"
    zero: int = 0
    sequence: bool = False
    balance: str = "layers"
    order: str = RANK_ORDERS[0]
    expert_tensor: int | None = None
    shard: int | None = None
    stages: tuple[int, ...] | None = None
    context_method: str | None = None
    overlap_passes: bool | None = None
    recompute_modules: tuple[str, ...] | None = None
    site_axis: str | None = None
    generator_gpus: int | None = None
    generator_tensor: int | None = None
    batch_balance: str | None = None
    savers: tuple[tuple[str, Any], ...] = ()

    @classmethod
    def from_point(cls, point: SweepPoint) -> Layout:
        """Return the parallel layout stored in a sweep point's settings."""
        values: list[Any] = [point.settings.get(key) for key in LAYOUT_KEYS.values()]
        values.append(tuple(item for item in point.settings.items() if item[0] in SAVER_KEYS))
        return cls(*values)

    @property
    def settings(self) -> dict[str, Any]:
        """The layout's values by dotted plan key; None for a key that does not apply."""
        settings = dict(zip(LAYOUT_KEYS.values(), self[:-1], strict=True))
        if self.generator_gpus is None:
            for key in GENERATOR_KEYS:
                del settings[key]
        if self.batch_balance is None:
            del settings[BATCH_BALANCE_KEY]
        return settings | dict(self.savers)

    @property
    def num_stages(self) -> int:
        """Total number of virtual stages in the pipeline."""
        return self.pipeline * self.stages_per_rank

    @property
    def stages_per_rank(self) -> int:
        """Number of virtual stages on one pipeline rank, also where the schedule fixes it."""
        return SCHEDULES[self.schedule].num_chunks or self.chunks

    @property
    def expert_ranks(self) -> int:
        """Number of data- and context-parallel ranks that hold different experts."""
        return self.expert // self.tensor if self.expert_tensor else self.expert

    @property
    def is_paired(self) -> bool:
        """Whether one micro-batch's forward pass overlaps another's backward pass."""
        return bool(self.overlap_passes) or SCHEDULES[self.schedule].overlaps_by_default

    @property
    def family(self) -> tuple[int, ...]:
        """The parallel sizes, use of FSDP and site axis, which fix the communication pattern.

        Layouts of one family share most of their prediction error.
        """
        return (*self[:6], self.zero == 3, self.site_axis == "data" and self.pipeline > 1)


LAYOUT_KEYS = {
    "nodes": "cluster.nodes",
    "tensor": "parallelism.tensor",
    "pipeline": "parallelism.pipeline",
    "context": "parallelism.context",
    "data": "parallelism.data",
    "expert": "parallelism.expert",
    "micro": "batch.micro",
    "schedule": "parallelism.schedule",
    "chunks": "parallelism.virtual_stages",
    "recompute": "parallelism.recompute",
    "zero": "parallelism.zero",
    "sequence": "parallelism.sequence",
    "balance": "parallelism.balance",
    "order": "parallelism.order",
    "expert_tensor": "parallelism.expert_tensor",
    "shard": "parallelism.shard",
    "stages": "parallelism.stages",
    "context_method": "parallelism.context_method",
    "overlap_passes": "parallelism.overlap_passes",
    "recompute_modules": "parallelism.recompute_modules",
    "site_axis": "parallelism.site_axis",
    "generator_gpus": "rollout.gpus",
    "generator_tensor": "rollout.tensor",
    "batch_balance": BATCH_BALANCE_KEY,
}
"""The plan key of each field of a `Layout`, except `savers`."""
NODES_KEY = LAYOUT_KEYS["nodes"]
GENERATOR_KEYS = (LAYOUT_KEYS["generator_gpus"], LAYOUT_KEYS["generator_tensor"])
TRAINER_KEYS = tuple(
    key for key in LAYOUT_KEYS.values() if key not in {*GENERATOR_KEYS, BATCH_BALANCE_KEY}
)
"""The keys that every search chooses."""

# Keys that are an error without the feature that they configure.
EXPERT_PARALLEL_OPTIONS = ("expert_imbalance", "expert_neighbours", "expert_nodes")
_FULL_RECOMPUTE_OPTIONS = ("recompute_early", "distribute_saved_activations", "recompute_all")


def list_layout_keys(plan: Plan) -> tuple[str, ...]:
    """Return the keys that a search of `plan` chooses."""
    if plan.rollout:
        return (*TRAINER_KEYS, *GENERATOR_KEYS)
    return (*TRAINER_KEYS, BATCH_BALANCE_KEY) if _get_batch_balance(plan) else TRAINER_KEYS


def _get_batch_balance(plan: Plan) -> str | None:
    """Return the plan's `batch.balance` if a search chooses it."""
    if "balance" in plan.batch.model_fields_set or plan.cluster.has_unequal_nodes:
        return plan.batch.balance
    return None


def first_of_each_family(layouts: Iterable[Layout]) -> list[Layout]:
    """Return the first layout of each `Layout.family`, in the given order."""
    by_family: dict[tuple[int, ...], Layout] = {}
    for layout in layouts:
        by_family.setdefault(layout.family, layout)
    return list(by_family.values())


def get_layout(plan: Plan) -> Layout:
    """Return the parallelism settings of `plan` as a `Layout`."""
    parallelism = plan.parallelism
    has_explicit_cp_method = "context_method" in parallelism.model_fields_set
    return Layout(
        nodes=plan.cluster.nodes,
        tensor=parallelism.tensor,
        pipeline=parallelism.pipeline,
        context=parallelism.context,
        data=parallelism.data,
        expert=parallelism.expert,
        micro=plan.batch.micro,
        schedule=parallelism.schedule,
        chunks=parallelism.virtual_stages,
        recompute=parallelism.recompute,
        zero=parallelism.zero,
        sequence=parallelism.sequence,
        balance=parallelism.balance,
        order=parallelism.order,
        expert_tensor=1 if parallelism.has_unsharded_experts else None,
        shard=parallelism.shard if parallelism.zero else None,
        stages=parallelism.stages,
        context_method=parallelism.context_method if has_explicit_cp_method else None,
        overlap_passes=parallelism.overlap_passes,
        recompute_modules=parallelism.recompute_modules,
        site_axis=parallelism.site_axis,
        generator_gpus=plan.rollout.gpus if plan.rollout else None,
        generator_tensor=plan.rollout.tensor if plan.rollout else None,
        batch_balance=_get_batch_balance(plan),
    )


def get_resolved_point_plan(point: SweepPoint) -> ResolvedPlan:
    """Return a predicted sweep point's plan as a `ResolvedPlan`, choosing no new defaults."""
    assert point.plan
    return with_work_split(freeze_plan(point.plan), point.measures)


def resolve_for_memory(plan: Plan) -> ResolvedPlan:
    """Resolve the plan of a layout far enough to know its memory, without simulating a step."""
    is_balanced = "time" in {plan.batch.balance, plan.parallelism.balance}
    if is_balanced and plan.cluster.has_unequal_nodes and not plan.automatic_keys:
        return balance_work(freeze_plan(plan))
    return resolve_plan(plan)  # offloading may be automatic


def num_workers(plan: Plan, nodes: int) -> int:
    """Return the number of independent workers on `nodes` nodes; 1 if synchronous.

    The worker count is part of the training algorithm, so a layout does not change it. If the plan
    does not set it, each worker keeps its number of GPUs.
    """
    if not plan.synchronization.spec.has_independent_workers:
        return 1
    scaled_dp_size = max(plan.parallelism.data * nodes // plan.cluster.nodes, 1)
    return plan.synchronization.workers or scaled_dp_size


def layout_overrides(plan: Plan, layout: Layout) -> dict[str, Any]:
    """Return the plan overrides that apply `layout`; None unsets an inapplicable key."""
    parallelism = plan.parallelism

    # Unset the plan's options that would be invalid with this layout.
    inapplicable_options: set[str] = set()
    if not layout.sequence:
        inapplicable_options.add("async_tensor")
    elif not parallelism.scatter_sends:
        inapplicable_options.add("scatter_sends")
    if layout.sequence:
        inapplicable_options.add("distribute_saved_activations")
    if layout.expert == 1:
        inapplicable_options.update(EXPERT_PARALLEL_OPTIONS)
    if layout.recompute != "full":
        inapplicable_options.update(_FULL_RECOMPUTE_OPTIONS)
    if layout.recompute != "selective":
        layout = layout._replace(recompute_modules=None)
    if not can_overlap_passes(layout.schedule, layout.pipeline):
        layout = layout._replace(overlap_passes=None)
    overrides = overrides_for_zero_stage(parallelism, layout.zero) | layout.settings
    cluster = plan.cluster
    if (cluster.gpus is not None or cluster.groups) and layout.nodes == cluster.nodes:
        del overrides[NODES_KEY]  # it would repeat the groups, or replace a part of a node
    overrides |= {
        f"parallelism.{name}": None
        for name in sorted(inapplicable_options & parallelism.model_fields_set)
    }

    # Sharding over all replicas, and TP for experts, are what an unset key means. They are written
    # out only where the library has another default.
    if layout.shard == layout.data * layout.context and not _has_library_default(plan, "shard"):
        overrides[LAYOUT_KEYS["shard"]] = None
    shards_experts = layout.expert_tensor is None and min(layout.tensor, layout.expert) > 1
    if shards_experts and _has_library_default(plan, "expert_tensor"):
        overrides[LAYOUT_KEYS["expert_tensor"]] = layout.tensor

    # The optimizer can step in the backward pass only if each gradient is final at that point.
    is_unsharded = layout.zero < 3 and layout.data * layout.context > 1
    accumulates = plan.batch.global_ > layout.micro * layout.data or layout.pipeline > 1
    if plan.training.optimizer_in_backward and (is_unsharded or accumulates):
        overrides["training.optimizer_in_backward"] = False
    # By default each data-parallel replica is a worker, so any other count must be stated.
    worker_count = num_workers(plan, layout.nodes)
    if plan.synchronization.spec.has_independent_workers and worker_count != layout.data:
        overrides["synchronization.workers"] = worker_count
    return overrides | _rollout_overrides(plan, layout) | dict(layout.savers)


def _rollout_overrides(plan: Plan, layout: Layout) -> dict[str, Any]:
    """Return the overrides that follow from the layout of an RL plan."""
    if plan.rollout is None:
        return {}
    overrides: dict[str, Any] = {}
    if plan.batch.padding or not plan.is_written("batch.micro"):
        # A layout sets `batch.micro`, which alone would turn packing off.
        overrides["batch.padding"] = plan.batch.padding or "packed"
    if layout.generator_gpus == 0 and plan.rollout.gpus:  # colocation meets any staleness bound
        overrides |= dict.fromkeys(("rollout.max_staleness", "rollout.in_flight_updates"))
    return overrides


def _has_library_default(plan: Plan, field: str) -> bool:
    """Whether the plan's library has its own default for a field of `Layout`."""
    if plan.training.library is None:
        return False
    library = resolve_library(plan.training.library, plan.training.tool)
    return LAYOUT_KEYS[field] in library.get_defaults(dict(plan))
