"""The input of every prediction: a model, a parallel layout and a cluster.

    plan = Plan.load("plans/gpt-175b-512gpu.toml")
    plan.replace({"parallelism.tensor": 4, "parallelism.pipeline": 16})

Every `Plan` instance is valid. Invalid input raises a `PlanError` that lists all errors
with their locations and fixes.
"""

from __future__ import annotations

import hashlib
from typing import Any, ClassVar, Self

from pydantic import Field
from typing_extensions import override

from rehearsal.models.model import Model
from rehearsal.models.recomputed_modules import with_recomputed_modules
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.building import build_model, with_usual_kernels
from rehearsal.simulator.planning.chosen_blocks import with_chosen_blocks
from rehearsal.simulator.planning.dispatcher import with_dispatcher
from rehearsal.simulator.planning.gradient_formats import settled_formats
from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.libraries import (
    library_defaults,
    with_library,
    with_library_named,
)
from rehearsal.simulator.planning.micro_batches import settled_batch, with_size
from rehearsal.simulator.planning.nvlink_domains import host_level_key
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.rules.checks import faults_between, settled
from rehearsal.simulator.planning.tables.index import (
    BatchSection,
    ClusterSection,
    DeviceStepSection,
    ExpectSection,
    ModelSection,
    ParallelismSection,
    RunSection,
    StageTimesSection,
    SynchronizationSection,
    TrainingSection,
)
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.planning.text.file_references import fingerprinted, has_files
from rehearsal.simulator.planning.text.reading import TRAINING
from rehearsal.simulator.planning.whole_layers import with_whole_layers
from rehearsal.topologies.hardware import Cluster

__all__ = ["Plan"]


class Plan(PlanFile):
    """An immutable, validated training job on a cluster, in SI base units.

    Create one with `Plan.load` or `Plan.from_mapping`, and vary it with `replace`.

    Fields:
        title, description: free text shown in reports.
        model: the model and its dimensions.
        batch: global batch size and micro-batch size.
        parallelism: the parallel layout; the DP size is derived if unset.
        training: library, precision and optimizer.
        synchronization: how replicas synchronize gradients or parameters.
        stage_times: optional profiled stage times that replace the estimates.
        device_step: an optional measured single-GPU step that calibrates compute time.
        cluster: the GPUs, nodes and network.
        run: optional run length, prices and failure rates.
        expect: assertions on the prediction.
    """

    kind: ClassVar = TRAINING
    model: ModelSection
    batch: BatchSection
    parallelism: ParallelismSection = Field(default_factory=ParallelismSection)
    training: TrainingSection = Field(default_factory=TrainingSection)
    synchronization: SynchronizationSection = Field(default_factory=SynchronizationSection)
    stage_times: StageTimesSection | None = None
    device_step: DeviceStepSection | None = None
    cluster: ClusterSection
    run: RunSection | None = None
    expect: ExpectSection = Field(default_factory=ExpectSection)

    @override
    def _settle(self) -> None:
        """Validate the sections against each other, and derive unset values."""
        tables = dict(vars(self))
        object.__setattr__(self, "read_tables", tables)
        sections = with_dispatcher(with_library(tables))
        faults = faults_between(sections)
        if faults:
            raise PlanError(with_library_named(faults, sections))
        # The record is frozen for everyone else; nobody has seen it yet.
        for name, section in sections.items():
            object.__setattr__(self, name, section)
        complete = settled(self.parallelism, self.cluster, self.synchronization)
        object.__setattr__(self, "parallelism", complete)
        batch = settled_batch(self.batch, complete, complete.data)
        object.__setattr__(self, "batch", batch)
        training = settled_formats(self.training, batch, complete)
        object.__setattr__(self, "training", training)

    @property
    def is_run(self) -> bool:
        """Whether workers run out of lockstep: relaxed schemes or uneven nodes."""
        return self.synchronization.spec.is_relaxed or self.cluster.is_uneven

    @property
    def moe_dispatcher(self) -> str:
        """The MoE token dispatcher, named or implied by `expert_neighbours`."""
        implied = "deepep" if self.parallelism.expert_neighbours > 1 else "nccl"
        return self.training.moe_dispatcher or implied

    @property
    def world_size(self) -> int:
        """Number of GPUs in the job: TP x CP x DP x PP [1]."""
        degrees = self.parallelism.degrees
        return int(degrees.plane) * self.parallelism.pipeline

    @property
    def num_microbatches(self) -> int:
        """Micro-batches per data-parallel rank and optimizer step [1]."""
        return self.batch.global_ // (self.batch.micro * self.parallelism.data)

    @property
    def automatic_keys(self) -> frozenset[str]:
        """Unset keys whose values are chosen at prediction time to fit in GPU memory.

        Setting such a key, even to its default value, can change the prediction.
        """
        mesh, library = self.parallelism, self.training.library
        is_sized = "micro" not in self.batch.model_fields_set
        is_open = {
            "batch.micro": True,
            "training.gradient_precision": is_sized,
            "parallelism.zero": is_sized
            and mesh.zero == 0
            and mesh.replicas > 1
            and library is None
            and not self.synchronization.spec.pushes_in_step,
            "parallelism.recompute": library is not None
            and mesh.recompute == "none"
            and not mesh.layers,
            "training.offload_activations": library == "maxtext",
        }
        return frozenset(k for k in is_open if is_open[k] and not self.is_written(k))

    def is_written(self, key: str) -> bool:
        """Whether a dotted key was set explicitly rather than defaulted."""
        table: Any = self
        *path, name = key.split(".")
        for part in path:
            table = getattr(table, part)
        return table is not None and name in table.model_fields_set

    @override
    def __eq__(self, other: object) -> bool:
        """Whether both have the same values and leave the same ones automatic."""
        if not isinstance(other, Plan):
            return NotImplemented
        return vars(self) == vars(other) and self.automatic_keys == other.automatic_keys

    @override
    def __hash__(self) -> int:
        """Hash of the values."""
        return hash(tuple(vars(self).values()))

    def with_micro_batches(self, size: int) -> Self:
        """A copy with another micro-batch size, which still counts as unset."""
        batch = with_size(self.batch, size)
        training = settled_formats(self.training, batch, self.parallelism)
        return self.model_copy(update={"batch": batch, "training": training})

    def with_divided_states(self, stage: int, group: int | None = None) -> Self:
        """A copy with ZeRO sharding enabled, which still counts as unset.

        Args:
            stage: ZeRO stage.
            group: shard group size; by default all data-parallel ranks [1].

        Raises:
            PlanError: another setting is incompatible with that sharding.
        """
        changes = {"parallelism.zero": stage}
        if group is not None:
            changes["parallelism.shard"] = group
        mesh = self.replace(changes).parallelism
        given = set(mesh.model_fields_set) - {"zero", "shard"}
        divided = type(mesh).model_construct(_fields_set=given, **dict(mesh))
        return self.model_copy(update={"parallelism": divided})

    def with_recomputation(self) -> Self:
        """A copy with full activation checkpointing, which still counts as unset.

        Raises:
            PlanError: another setting is incompatible with checkpointing.
        """
        mesh = self.replace({"parallelism.recompute": "full"}).parallelism
        given = set(mesh.model_fields_set) - {"recompute"}
        changed = type(mesh).model_construct(_fields_set=given, **dict(mesh))
        return self.model_copy(update={"parallelism": changed})

    def build_model(self) -> Model:
        """The model's layers and operators, with per-layer overrides applied.

        Plans with equal `[model]` tables share one cached base model.
        """
        model = with_usual_kernels(
            build_model(self.model),
            self.model,
            self.training,
            self.cluster.device,
            self.parallelism.num_stages,
        )
        if modules := self.parallelism.recompute_modules:
            model = with_recomputed_modules(model, modules)
        model = with_chosen_blocks(model, self.parallelism)
        return with_whole_layers(model, self.parallelism.layers)

    def build_cluster(self) -> Cluster:
        """The hardware, with the plan's overrides; a node is an NVLink domain."""
        by_host = self.host_level_key is not None
        return build_cluster(self.cluster, has_grpc=self.has_grpc, by_host=by_host)

    @property
    def host_level_key(self) -> str | None:
        """The key, if any, because of which NVLink is modelled only within hosts."""
        if self.synchronization.scheme != "all-reduce":
            return "synchronization.scheme"
        if self.synchronization.compression_between_nodes:
            return "synchronization.compression_between_nodes"
        return host_level_key(self.cluster)

    @property
    def has_grpc(self) -> bool:
        """Whether the parameter servers use TensorFlow's gRPC transport."""
        is_torch = self.training.framework == "torch"
        return self.synchronization.whole_variables and not is_torch

    def dump(self) -> str:
        """The plan as TOML text with canonical keys, including defaults.

        Derived values are omitted, so the text loads back as an equal plan.
        """
        return to_toml(self._given())

    @property
    def content_hash(self) -> str:
        """Hex SHA-256 of the plan's non-default values.

        It covers derived values and the contents of referenced files. Defaults are
        excluded, so a key added in a later release does not change existing hashes.
        """
        tables = self.model_dump(by_alias=True, exclude_none=True, exclude_defaults=True)
        if "algorithm" not in self.synchronization.model_fields_set:
            tables.get("synchronization", {}).pop("algorithm", None)
        text = to_toml(fingerprinted(self.written(tables)))
        return hashlib.sha256(text.encode()).hexdigest()

    @property
    def has_files(self) -> bool:
        """Whether the plan may depend on external files, which can change."""
        cluster, network = self.cluster, self.cluster.network
        tables = {
            "model": vars(self.model),
            "synchronization": vars(self.synchronization),
            "cluster": {**vars(cluster), "network": network and vars(network)},
        }
        return bool(cluster.stragglers or cluster.background) or has_files(tables)

    def _given(self) -> dict[str, Any]:
        """The tables with defaults, but without derived values."""
        tables = self.model_dump(by_alias=True, exclude_none=True)
        for section, key in (
            ("parallelism", "data"),
            ("parallelism", "shard"),
            ("training", "gradient_precision"),
            ("batch", "micro"),
            ("synchronization", "algorithm"),
            ("cluster", "fabric"),
            ("cluster", "network"),
            *(key.split(".") for key in self.automatic_keys),
            *(key.split(".") for key in library_defaults(dict(self))),
        ):
            if key not in getattr(self, section).model_fields_set:
                tables[section].pop(key, None)
        mesh = self.parallelism
        if mesh.zero and "zero" not in mesh.model_fields_set:
            tables["parallelism"].pop("zero", None)
        if mesh.recompute != "none" and "recompute" not in mesh.model_fields_set:
            tables["parallelism"].pop("recompute", None)
        network = self.cluster.network
        is_open = network and "adapters_per_node" not in network.model_fields_set
        if self.training.library and is_open:
            tables["cluster"].get("network", {}).pop("adapters_per_node", None)
        return self.written(tables)
