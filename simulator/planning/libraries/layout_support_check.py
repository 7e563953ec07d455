"""Check a plan's parallel layout against the features that a training library supports."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

from rehearsal.models.attention_layers.state_space_scan import ChunkedScanShape
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_setup.model_builder import (
    build_model,
)
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import LayerSection, ParallelismSection
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.value_types import (
    AmaxReductionGroup,
    Precision,
    QuantizedGemms,
)
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.profiles.moe_software import GraphedModule, GroupedGemm, MoeDispatcher

UNSUPPORTED = " does not support "
"""What separates the library from the feature in the problem of an issue."""


class TrainingKeys(Protocol):
    """The keys of `[training]` that records read. That section itself is built from the records."""

    library: str | None
    tool: str | None
    precision: Precision
    amax_reduction_group: AmaxReductionGroup
    precision_aware_optimizer: bool
    shared_expert_overlap: bool
    moe_dispatcher: MoeDispatcher | None
    grouped_gemm: GroupedGemm | None
    cuda_graph: bool
    cuda_graph_modules: tuple[GraphedModule, ...] | None
    quantized: QuantizedGemms
    offload: bool
    offload_parameters: bool

    @property
    def objective(self) -> str:
        """What is optimized."""

    @property
    def optimizer(self) -> str:
        """The update rule."""

    @property
    def traits(self) -> Traits:
        """How the library and the framework behave."""


class PlanSections(Protocol):
    """The sections of a `Plan` that decide whether a training library can launch it."""

    model: ModelSection
    batch: BatchSection
    parallelism: ParallelismSection
    synchronization: SynchronizationSection
    cluster: ClusterSection
    rollout: RolloutSection | None

    @property
    def training(self) -> TrainingKeys:
        """The `[training]` section."""


class LayoutFeature(NamedTuple):
    """An optional feature of a parallel layout, which a library may lack."""

    name: str
    is_used: Callable[[ParallelismSection], bool]


def _has_uneven_stages(parallelism: ParallelismSection) -> bool:
    return len(set(parallelism.stages or ())) > 1


def is_hybrid_sharded(parallelism: ParallelismSection) -> bool:
    """Return whether states are sharded within subgroups of the DP ranks (HSDP)."""
    return parallelism.zero > 0 and parallelism.shard < parallelism.num_replicas


def attends_to_own_chunks(parallelism: ParallelismSection) -> bool:
    """Return whether the cut of the sequence decides a CP rank's work, unlike in Ulysses."""
    return parallelism.context > 1 and parallelism.context_method != "ulysses"


LAYOUT_FEATURES: Mapping[str, LayoutFeature] = {
    "tensor": LayoutFeature("tensor parallelism", lambda layout: layout.tensor > 1),
    "pipeline": LayoutFeature("pipeline parallelism", lambda layout: layout.pipeline > 1),
    "context": LayoutFeature("context parallelism", lambda layout: layout.context > 1),
    "expert": LayoutFeature("expert parallelism", lambda layout: layout.expert > 1),
    "sequence": LayoutFeature("sequence parallelism", lambda layout: layout.sequence),
    "async_tensor": LayoutFeature(
        "asynchronous tensor parallelism", lambda layout: layout.async_tensor
    ),
    "expert_tensor": LayoutFeature(
        "unsharded experts with tensor parallelism", lambda layout: layout.has_unsharded_experts
    ),
    "expert_neighbours": LayoutFeature(
        "hierarchical token dispatch (DeepEP)", lambda layout: layout.expert_neighbours > 1
    ),
    "context_balanced": LayoutFeature(
        "context parallelism without load balancing",
        lambda layout: attends_to_own_chunks(layout) and not layout.context_balanced,
    ),
    "shard": LayoutFeature("hybrid sharding (HSDP)", is_hybrid_sharded),
    "reshard": LayoutFeature("keeping parameters gathered", lambda layout: not layout.reshard),
    "overlap_gather": LayoutFeature(
        "overlapping the parameter all-gather", lambda layout: layout.overlap_gather
    ),
    "stages": LayoutFeature("uneven pipeline stages", _has_uneven_stages),
    "balance": LayoutFeature(
        "uneven pipeline stages", lambda layout: layout.pipeline > 1 and layout.balance == "time"
    ),
    "order": LayoutFeature(
        "placing pipeline ranks before data-parallel ranks",
        lambda layout: (
            layout.order == "tensor-pipeline-data" and min(layout.pipeline, layout.data) > 1
        ),
    ),
    "overlap_passes": LayoutFeature(
        "overlapping forward and backward passes", lambda layout: bool(layout.overlap_passes)
    ),
    "distribute_saved_activations": LayoutFeature(
        "sharding checkpointed activations", lambda layout: layout.distribute_saved_activations
    ),
    "recompute_modules": LayoutFeature(
        "recomputing named modules",
        lambda layout: layout.recompute == "selective" and layout.recompute_modules is not None,
    ),
    "recompute_early": LayoutFeature("early recomputation", lambda layout: layout.recompute_early),
    "recompute_all": LayoutFeature(
        "exempting a micro-batch from recomputation", lambda layout: not layout.recompute_all
    ),
}
"""Features by their key in `[parallelism]`."""


class LayoutConflict(NamedTuple):
    """A combination of features that a library rejects although it supports each.

    Fields:
        key: The key to change; without its section if that is `[parallelism]`.
        name: The combination as named in the error "<library> does not support <name>".
        applies: Returns whether a plan uses the combination.
        is_fatal: False if real jobs come close to it, so that only searches and exports avoid it.
        slowdown: Why a job that launches with it is slow, if it is. Predictions include that.
    """

    key: str
    name: str
    hint: str
    applies: Callable[[PlanSections, ParallelismSection], bool]
    is_fatal: bool = True
    slowdown: str = ""


def qualify_key(key: str) -> str:
    """Return the dotted form of a conflict's key."""
    return key if "." in key else f"parallelism.{key}"


def _no_overrides(_: ParallelismSection) -> bool:
    return False


def only_recomputes(rule: LayerSection) -> bool:
    """Return whether a per-layer override only turns full recomputation on or off."""
    overrides = rule.model_dump(exclude_none=True, exclude={"match", "blocks", "stage_blocks"})
    return overrides.keys() == {"recompute"} and rule.recompute in {"none", "full"}


@dataclass(frozen=True, slots=True, kw_only=True)
class LibrarySupport:
    """The parallel layouts that a training library can launch.

    Fields:
        version: The release or commit that the rules were checked against.
        source: The library's source files that were read.
        features: Keys of `LAYOUT_FEATURES`.
        spreads_layers: Whether one process can spread the layers over GPUs that take turns. This
            naive pipeline needs none of the `features`.
        sharded_scans: The recurrent layers that its CP covers: Mamba-2's `decay`, or the `delta`
            rule of linear attention.
        allows_overrides: Returns whether it can launch `[[parallelism.layers]]` rules.
        conflicts: Combinations of supported features that it rejects.
        extensions: What it has no option for, but what real jobs run on it with code of their own:
            keys of `[parallelism]`, or `KEY=VALUE`. Searches and exports avoid these settings.
    """

    version: str
    source: str
    zero_stages: tuple[int, ...]
    features: tuple[str, ...] = ()
    schedules: tuple[str, ...] = ()
    context_methods: tuple[str, ...] = ("ring", "all-gather")
    spreads_layers: bool = False
    sharded_scans: tuple[str, ...] = ()
    recompute_modes: tuple[str, ...] = ("none", "full")
    allows_overrides: Callable[[ParallelismSection], bool] = _no_overrides
    conflicts: tuple[LayoutConflict, ...] = ()
    extensions: tuple[str, ...] = ()

    def extend(self, layout: ParallelismSection) -> LibrarySupport:
        """Return what a job with this layout can launch if its own code adds the extensions."""

        def add(values: tuple[Any, ...], key: str) -> tuple[Any, ...]:
            value = getattr(layout, key)
            is_added = key in self.extensions or f"{key}={value}" in self.extensions
            return (*values, value) if is_added else values

        conflicts = tuple(conflict for conflict in self.conflicts if conflict.is_fatal)
        if not self.extensions and conflicts == self.conflicts:
            return self
        return replace(
            self,
            conflicts=conflicts,
            features=(*self.features, *self.extensions),
            zero_stages=add(self.zero_stages, "zero"),
            context_methods=add(self.context_methods, "context_method"),
            recompute_modes=add(self.recompute_modes, "recompute"),
        )

    def check(self, plan: PlanSections, library: str) -> Iterator[PlanIssue]:
        """Yield an issue for each setting of `plan` that `library` cannot launch."""
        for key, name, hint in self._iter_unsupported(plan, lambda _: True):
            yield build_support_issue(qualify_key(key), library, name, hint)

    def allows(self, plan: PlanSections, keys: Collection[str]) -> bool:
        """Return whether `check` finds no issue with these keys of `[parallelism]`."""
        return not any(key in keys for key, _, _ in self._iter_unsupported(plan, keys.__contains__))

    def _iter_unsupported(
        self, plan: PlanSections, is_asked: Callable[[str], bool]
    ) -> Iterator[tuple[str, str, str]]:
        """Yield each issue's key, feature and hint, skipping slow rules that are not asked."""
        parallelism = plan.parallelism
        features = self.features
        if self.spreads_layers and parallelism.schedule == "naive":
            features += ("pipeline", "stages", "balance")
        for key, feature in LAYOUT_FEATURES.items():
            if key not in features and feature.is_used(parallelism):
                yield key, feature.name, "remove the key, or use another library"
        if parallelism.num_replicas > 1 and parallelism.zero not in self.zero_stages:
            yield "zero", f"ZeRO stage {parallelism.zero}", _format_choices(self.zero_stages)
        schedule = parallelism.schedule
        # A library without schedules has no pipelines at all, which was reported above.
        if parallelism.pipeline > 1 and self.schedules and schedule not in self.schedules:
            yield "schedule", f"the {schedule} schedule", _format_choices(self.schedules)
        if parallelism.context > 1 and "context" in self.features and is_asked("context"):
            yield from self._iter_unsupported_context(plan)
        if parallelism.recompute not in self.recompute_modes:
            hint = _format_choices(self.recompute_modes)
            yield "recompute", f'recompute = "{parallelism.recompute}"', hint
        if parallelism.layers and not self.allows_overrides(parallelism):
            yield "layers", "these per-layer overrides", "remove [[parallelism.layers]]"
        for conflict in self.conflicts:
            if is_asked(conflict.key) and conflict.applies(plan, parallelism):
                yield conflict.key, conflict.name, conflict.hint

    def _iter_unsupported_context(self, plan: PlanSections) -> Iterator[tuple[str, str, str]]:
        method = plan.parallelism.context_method
        methods = self.context_methods
        if method not in methods:
            hint = f"for context_method, {_format_choices(methods)}"
            yield "context", f"{method} context parallelism", hint
        shape = build_model(plan.model).shape
        mixers = shape.mixers if shape else ()
        scans = (mixer for mixer in mixers if isinstance(mixer, ChunkedScanShape))
        if any(scan.rule not in self.sharded_scans for scan in scans):
            name = "context parallelism of state-space or linear-attention layers"
            yield "context", name, "remove the key, or use megatron-lm or torchtitan-0.4"


def _format_choices(values: tuple[object, ...]) -> str:
    *leading, last = map(toml_value, values)
    return f"use {', '.join(leading)} or {last}" if leading else f"use {last}"


def build_support_issue(key: str, library: str, feature: str, hint: str) -> PlanIssue:
    """Return the issue of a key whose value needs a feature that a library lacks."""
    problem = f"{library}{UNSUPPORTED}{feature}"
    return PlanIssue(key, problem, hint, related_keys=("training.library",), feature=feature)
