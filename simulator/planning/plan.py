"""The input of every prediction: a model, a parallel layout and a cluster.

    plan = Plan.load("gpt-175b-512gpu.toml")
    plan.replace({"parallelism.tensor": 4, "parallelism.pipeline": 16})

Every `Plan` instance is valid, unless it `needs_layout`. Invalid input raises a `PlanError` that
lists all errors with their locations and fixes.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from math import ceil
from os import PathLike
from typing import Any, ClassVar, Self

from pydantic import Field, PrivateAttr
from typing_extensions import override

from rehearsal.models.model import Model
from rehearsal.simulator.errors import InvalidPlanError, PlanError, PlanIssue
from rehearsal.simulator.planning.all_size import with_all_size
from rehearsal.simulator.planning.calibrated_settings import (
    get_calibrated_settings,
    with_calibrated_settings,
)
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.hardware.nvlink_domains import host_level_key
from rehearsal.simulator.planning.libraries.plan_defaults import (
    annotate_library_defaults,
    list_job_keys,
    list_library_keys,
    settle_job_defaults,
    with_library_defaults,
)
from rehearsal.simulator.planning.micro_batches import (
    resolve_micro_batch_size,
)
from rehearsal.simulator.planning.model_setup.model_customization import build_customized_model
from rehearsal.simulator.planning.model_setup.moe_dispatcher import with_moe_dispatcher
from rehearsal.simulator.planning.network.sites import with_default_workers, with_server_hosts
from rehearsal.simulator.planning.plan_file import PlanFile, read_source, restore_written_size
from rehearsal.simulator.planning.post_training.objectives import is_reinforcement_learning
from rehearsal.simulator.planning.post_training.rollout_layout import (
    trainer_cluster,
    with_rollout_length,
)
from rehearsal.simulator.planning.precision.adapter_precision import with_adapter_precision
from rehearsal.simulator.planning.precision.gradient_precision import resolve_gradient_precision
from rehearsal.simulator.planning.rules.batch_balance import find_microbatch_steps
from rehearsal.simulator.planning.rules.validation import resolve_parallelism, validate_sections
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.imported import ImportedSection
from rehearsal.simulator.planning.sections.measured_times import (
    DeviceStepSection,
    StageTimesSection,
)
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.own_graphs import OwnGraph, with_size
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.planning.sections.run import RunSection
from rehearsal.simulator.planning.sections.section_registry import ExpectSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.planning.text.file_references import has_files, with_file_digests
from rehearsal.simulator.planning.text.overrides import Overrides, apply_overrides, to_overrides
from rehearsal.simulator.planning.text.parser import PlanKind, load_toml, parse_sections
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import Cluster

_LAYOUT_KEYS = (
    "batch.micro",
    *(f"parallelism.{key}" for key in ("tensor", "pipeline", "context", "data")),
)


def _check_with_defaults(sections: Mapping[str, Any]) -> list[PlanIssue]:
    """Check the sections against each other, with the defaults that a valid plan would get."""
    sections = with_default_workers(with_library_defaults(with_all_size(sections)))
    return check_sections(with_rollout_length(with_server_hosts(sections)))


def _add_defaults(tables: Mapping[str, Any]) -> dict[str, Any]:
    sections = with_adapter_precision(with_moe_dispatcher(with_library_defaults(tables)))
    return with_rollout_length(with_server_hosts(with_default_workers(sections)))


class Plan(PlanFile):
    """An immutable, validated training job on a cluster, in SI base units.

    `Plan(...)` takes a path, a dict or a plan, then tables, or keys as `replace` takes them:
    `Plan(model="llama3-8b", global_=64, device="h100")`. Its `PlanError` is also a `ValueError`.

    Fields:
        title, description: free text shown in reports.
        model: the model and its dimensions.
        batch: global batch size and micro-batch size.
        parallelism: the parallel layout; the DP size is derived if unset.
        training: library, precision and optimizer.
        synchronization: how replicas synchronize gradients or parameters.
        rollout: optional generation of responses, for GRPO and PPO.
        stage_times: optional profiled stage times that replace the estimates.
        device_step: an optional measured single-GPU step that calibrates compute time.
        cluster: the GPUs, nodes and network.
        run: optional run length, prices and failure rates.
        expect: assertions on the prediction.
        imported: what `simulate import` guessed or dropped, if it wrote the plan.
    """

    kind: ClassVar = PlanKind(
        ("model", "batch", "cluster"),
        ("collective", "similarity_search"),
        "remove it from this training plan, or remove [model] and [batch]",
        "a training plan is required here",
        _check_with_defaults,
    )
    model: ModelSection
    batch: BatchSection
    parallelism: ParallelismSection = Field(default_factory=ParallelismSection)
    training: TrainingSection = Field(default_factory=TrainingSection)
    synchronization: SynchronizationSection = Field(default_factory=SynchronizationSection)
    rollout: RolloutSection | None = None
    stage_times: StageTimesSection | None = None
    device_step: DeviceStepSection | None = None
    cluster: ClusterSection
    run: RunSection | None = None
    expect: ExpectSection = Field(default_factory=ExpectSection)
    imported: ImportedSection | None = None
    _needs_layout: bool = PrivateAttr(default=False)

    def __init__(
        self, source: Plan | str | PathLike[str] | Mapping[str, Any] | None = None, /, **data: Any
    ) -> None:
        changes = {name.removesuffix("_"): value for name, value in data.items()}
        arguments = (data, None) if source is None else (source, changes)
        try:
            if source is None:
                super().__init__(**data)
            else:
                self.__setstate__(self._from_source(*arguments).__getstate__())
        except PlanError as error:
            plan = _build_without_layout(*arguments)
            if plan is None:
                raise InvalidPlanError(error.faults, error.source) from None
            self.__setstate__(plan.__getstate__())
            self._needs_layout = True

    __init__.__pydantic_base_init__ = True  # type: ignore[attr-defined]

    @property
    def needs_layout(self) -> bool:
        """Whether the plan states no layout and its batch is too small for pure data parallelism.

        Only `Plan(...)` gives such a plan, for `search`. Other functions raise its `PlanError`.
        """
        return self._needs_layout

    @override
    def replace(self, overrides: Overrides | None = None, **named: Any) -> Self:
        if not self._needs_layout:
            return super().replace(overrides, **named)
        changes = {request.raw_key: request.value for request in to_overrides(overrides)}
        return type(self)(self, **changes | named)

    @override
    def _derive_values(self) -> None:
        """Validate the sections against each other, and derive unset values."""
        tables: Mapping[str, Any] = dict(vars(self))
        object.__setattr__(self, "read_tables", tables)
        if self.cluster.groups and (self.device_step or self.stage_times):
            with suppress(UnknownHardwareError):  # validation reports it
                measured = self.cluster.with_reference(self.cluster.first_device)
                tables = {**tables, "cluster": measured}
        # The defaults of a library depend on the sizes.
        tables = settle_job_defaults(with_all_size(tables), _check_with_defaults)
        sections = with_calibrated_settings(tables, _add_defaults, check_sections)
        issues = check_sections(sections)
        if issues:
            raise PlanError(annotate_library_defaults(issues, sections))
        # Bypassing the frozen model is safe: no caller has seen the instance yet.
        for name, section in sections.items():
            object.__setattr__(self, name, section)
        # Each step needs the previous one: DP size, micro-batch size, gradient dtype.
        cluster = trainer_cluster(self.cluster, self.rollout)
        parallelism = resolve_parallelism(self.parallelism, cluster, self.synchronization)
        object.__setattr__(self, "parallelism", parallelism)
        if isinstance((sync := self.synchronization).neighbors, OwnGraph):
            neighbors = with_size(sync.neighbors, sync.workers or parallelism.data)
            object.__setattr__(self, "synchronization", sync.with_derived(neighbors=neighbors))
        batch = resolve_micro_batch_size(self.batch, parallelism, parallelism.data)
        object.__setattr__(self, "batch", batch)
        training = resolve_gradient_precision(self.training, batch, parallelism)
        object.__setattr__(self, "training", training)

    @property
    def simulates_workers(self) -> bool:
        """Whether workers step at different times, due to a relaxed scheme or uneven nodes."""
        return self.synchronization.spec.has_independent_workers or self.cluster.has_uneven_nodes

    @property
    def moe_dispatcher(self) -> str:
        """The MoE token dispatcher, named or implied by `expert_neighbours`."""
        implied = "deepep" if self.parallelism.expert_neighbours > 1 else "nccl"
        return self.training.moe_dispatcher or implied

    @property
    def is_update_only(self) -> bool:
        """Whether this is RL without `[rollout]`, so that a step is only one policy update."""
        return is_reinforcement_learning(self.training) and self.rollout is None

    @property
    def has_run_budget(self) -> bool:
        """Whether a run's duration and cost follow from `[run]` and the predicted step."""
        return self.run is not None and not self.is_update_only

    @property
    def world_size(self) -> int:
        """Number of GPUs that train: TP x CP x DP x PP."""
        dims = self.parallelism.parallel_dims
        return int(dims.ranks_per_stage) * self.parallelism.pipeline

    @property
    def num_microbatches(self) -> int:
        """Micro-batches per data-parallel rank and optimizer step.

        With `batch.balance = "time"`, it is their mean, rounded up to what the schedule can run.
        """
        samples_per_pass = self.batch.micro * self.parallelism.data
        if self.batch.balance == "time":
            _, step = find_microbatch_steps(self.parallelism)
            return step * ceil(self.batch.global_ / (step * samples_per_pass))
        return self.batch.global_ // samples_per_pass

    @property
    def automatic_keys(self) -> frozenset[str]:
        """Unset keys whose values are chosen at prediction time to fit in GPU memory.

        Setting such a key, even to its default value, can change the prediction.
        """
        parallelism = self.parallelism
        library = self.training.library
        is_auto_micro_batch = "micro" not in self.batch.model_fields_set
        is_automatic = {
            "batch.micro": True,
            "training.gradient_precision": is_auto_micro_batch,
            "parallelism.zero": is_auto_micro_batch
            and parallelism.zero == 0
            and parallelism.num_replicas > 1
            and library is None
            and not self.synchronization.spec.pushes_in_step,
            "parallelism.recompute": library is not None
            and parallelism.recompute == "none"
            and not parallelism.layers
            and "parallelism.recompute" not in list_job_keys(vars(self)),
            "training.offload_activations": self.training.traits.offloads_to_fit
            and not self.build_cluster().device.shares_host_memory,
        }
        return frozenset(
            key for key in is_automatic if is_automatic[key] and not self.is_written(key)
        )

    @override
    def __eq__(self, other: object) -> bool:
        """Compare the values and the set of automatic keys."""
        if not isinstance(other, Plan):
            return NotImplemented
        return vars(self) == vars(other) and self.automatic_keys == other.automatic_keys

    @override
    def __hash__(self) -> int:
        """Hash the values of all sections."""
        return hash(tuple(vars(self).values()))

    def with_micro_batches(self, size: int) -> Self:
        """Return a copy with another micro-batch size, not marked as set by the user."""
        batch = self.batch.with_derived(micro=size)
        training = resolve_gradient_precision(self.training, batch, self.parallelism)
        return self.model_copy(update={"batch": batch, "training": training})

    def with_divided_states(self, stage: int, group: int | None = None) -> Self:
        """Return a copy with ZeRO sharding enabled, not marked as set by the user.

        Args:
            stage: ZeRO stage.
            group: shard group size; by default all data-parallel ranks.

        Raises:
            PlanError: another setting is incompatible with that sharding.
        """
        changes = {"parallelism.zero": stage}
        if group is not None:
            changes["parallelism.shard"] = group
        return self._with_chosen_parallelism(changes, {"zero", "shard"})

    def with_recomputation(self) -> Self:
        """Return a copy with full activation checkpointing, not marked as set by the user.

        Raises:
            PlanError: another setting is incompatible with checkpointing.
        """
        return self._with_chosen_parallelism({"parallelism.recompute": "full"}, {"recompute"})

    def _with_chosen_parallelism(self, changes: Mapping[str, Any], chosen_keys: set[str]) -> Self:
        """Validate changes to `[parallelism]`, and mark the chosen keys as not set by the user."""
        parallelism = self.replace(changes).parallelism
        chosen = parallelism.model_copy()
        chosen.model_fields_set.difference_update(chosen_keys)
        return self.model_copy(update={"parallelism": chosen})

    def build_model(self) -> Model:
        """Build the model's layers and operators, with per-layer overrides applied.

        Plans with equal `[model]` tables share one cached base model.
        """
        return build_customized_model(
            self.model, self.training, self.parallelism, self.cluster.device
        )

    def build_cluster(self) -> Cluster:
        """Build the hardware, with the plan's overrides; a node is an NVLink domain."""
        by_host = self.host_level_key is not None
        return build_cluster(self.cluster, has_grpc=self.has_grpc, by_host=by_host)

    @property
    def host_level_key(self) -> str | None:
        """The plan key, if any, whose use stops NVLink domains from spanning hosts."""
        if self.synchronization.scheme != "all-reduce":
            return "synchronization.scheme"
        if self.synchronization.compression_between_nodes:
            return "synchronization.compression_between_nodes"
        return host_level_key(self.cluster)

    @property
    def has_grpc(self) -> bool:
        """Whether the parameter servers use TensorFlow's gRPC transport."""
        return self.synchronization.uses_servers and self.training.traits.uses_grpc

    def dump(self) -> str:
        """Return the plan as TOML text with canonical keys, including defaults.

        Derived values are omitted, so the text loads back as an equal plan.
        """
        return to_toml(self._tables_without_derived_values())

    @property
    def content_hash(self) -> str:
        """Hex SHA-256 of the plan's non-default values.

        It covers derived values and the contents of referenced files. Defaults are
        excluded, so a key added in a later release does not change existing hashes.
        """
        tables = self.model_dump(by_alias=True, exclude_none=True, exclude_defaults=True)
        # An algorithm that the user did not set is not part of the hash.
        if "algorithm" not in self.synchronization.model_fields_set:
            tables.get("synchronization", {}).pop("algorithm", None)
        text = json.dumps(with_file_digests(self.written(tables)), default=repr)
        return hashlib.sha256(text.encode()).hexdigest()

    @property
    def has_files(self) -> bool:
        """Whether the plan depends on external files, which can change."""
        return has_files(vars(self))

    def _tables_without_derived_values(self) -> dict[str, Any]:
        """Return the plan's sections as dicts, with defaults but without derived values."""
        tables = self.model_dump(by_alias=True, exclude_none=True)
        for section, key in (
            ("parallelism", "data"),
            ("parallelism", "shard"),
            ("training", "gradient_precision"),
            ("batch", "micro"),
            ("model", "sequence_length"),
            ("synchronization", "algorithm"),
            ("synchronization", "workers"),
            ("cluster", "fabric"),
            ("cluster", "network"),
            ("cluster", "node"),
            *(key.split(".") for key in self.automatic_keys),
            *(key.split(".") for key in list_library_keys(dict(self))),
            *(key.split(".") for key in get_calibrated_settings(dict(self))),
        ):
            if key not in getattr(self, section).model_fields_set:
                tables[section].pop(key, None)
        parallelism = self.parallelism
        tables["parallelism"] |= parallelism.written_sizes
        restore_written_size(tables["cluster"], self.cluster)
        if parallelism.zero and "zero" not in parallelism.model_fields_set:
            tables["parallelism"].pop("zero", None)
        if parallelism.recompute != "none" and "recompute" not in parallelism.model_fields_set:
            tables["parallelism"].pop("recompute", None)
        if self.cluster.topology_file:  # the file is the topology, and excludes that key
            tables["cluster"].get("node", {}).pop("topology", None)
        for key in ("link", "nics_per_node", "bandwidth"):
            if not self.is_written(f"cluster.network.{key}"):
                tables["cluster"].get("network", {}).pop(key, None)
        return self.written(tables)


def build_with_any_batch(tables: Mapping[str, Any], changes: Mapping[str, Any]) -> Plan | None:
    """Return a plan whose layout need not divide its batch; None if it has another error."""
    with suppress(PlanError):
        sections = with_all_size(parse_sections(tables, to_overrides(changes), Plan.kind))
        parallelism = sections.get("parallelism", ParallelismSection())
        batch = sections["batch"]
        rollout = sections.get("rollout")
        num_gpus = trainer_cluster(sections["cluster"], rollout).num_devices
        replica_size = parallelism.tensor * parallelism.context * parallelism.pipeline
        dp_size = max(num_gpus // replica_size, 1)
        batch_size = 2 * parallelism.pipeline * dp_size * max(batch.micro, 1)
        valid_sizes = {"batch.global": batch_size}
        if rollout:
            if rollout.num_samples % batch.global_:
                return None
            valid_sizes |= {"rollout.prompts": batch_size, "rollout.samples_per_prompt": 1}
        plan = Plan.from_mapping(tables, {**changes, **valid_sizes})
        actual_batch = plan.batch.with_derived(global_=batch.global_)
        # A copy skips validation.
        return plan.model_copy(
            update={"batch": actual_batch} | ({"rollout": rollout} if rollout else {})
        )
    return None


def _build_without_layout(source: object, changes: Overrides | None) -> Plan | None:
    """Return the plan of a job that leaves its layout to a search; None if it is no such job."""
    with suppress(PlanError):
        tables, issues = apply_overrides(*read_source(source, changes))
        plan = None if issues else build_with_any_batch(tables, {})
        if plan and not any(map(plan.is_written, _LAYOUT_KEYS)):
            return plan
    return None


def check_sections(sections: Mapping[str, Any]) -> list[PlanIssue]:
    """Return the errors between a plan's sections, and those of its background jobs."""
    return validate_sections(sections, load_background_cluster)


def load_background_cluster(path: str) -> ClusterSection:
    """Return the cluster of a background job, given the path of its plan.

    Raises:
        PlanError: If the plan is invalid or cannot run as a background job.
    """
    _, mapping = load_toml(path)
    cluster = mapping.get("cluster")
    # Check before loading, or two plans that name each other would recurse forever.
    if isinstance(cluster, Mapping) and cluster.get("background"):
        problem = "a background job cannot have background traffic of its own"
        hint = "remove it from one of the two plans"
        raise PlanError([PlanIssue("cluster.background", problem, hint)])
    plan = Plan.load(path)
    if plan.simulates_workers:
        problem = "a background job must be synchronous and run on identical nodes"
        hint = 'use a job with scheme = "all-reduce" on one GPU type, without stragglers'
        hint += ", jitter or pauses"
        raise PlanError([PlanIssue("synchronization.scheme", problem, hint)])
    if plan.synchronization.dedicated_servers:
        problem = "a background job cannot have dedicated parameter servers"
        key = "synchronization.dedicated_servers"
        raise PlanError([PlanIssue(key, problem, "set it to false")])
    return plan.cluster
