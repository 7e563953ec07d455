"""A plan with all automatic defaults chosen, ready for time and memory prediction."""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass, field, fields, replace
from functools import cached_property

from rehearsal.models.fine_tuning.quantization import BITSANDBYTES_FORMATS, find_dequantization
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer, Model
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_setup.layer_settings import (
    LayerSettings,
    resolve_layer_settings,
)
from rehearsal.simulator.planning.model_setup.model_customization import stacks_experts
from rehearsal.simulator.planning.model_setup.transformers_tp import (
    has_dtensor_parameters,
    uses_transformers_tp,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.sample_lengths import computed_work_fractions
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.measured_times import (
    DeviceStepSection,
    StageTimesSection,
)
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.planning.sections.run import RunSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.planning.specs.data_parallel import (
    DataParallelSpec,
    build_data_parallel_spec,
)
from rehearsal.simulator.planning.specs.optimizer import OptimizerSpec, build_optimizer_spec
from rehearsal.simulator.planning.specs.shard_spec import build_shard_spec
from rehearsal.simulator.planning.specs.sharding import (
    ShardingConfig,
    build_sharding_config,
)
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Bytes


@dataclass(frozen=True, eq=False, repr=False)
class ResolvedPlan:
    """A plan with defaults chosen and its model, cluster and calibration profile built.

    `resolve_plan` creates one. Its sections and derived values are named as on `Plan`. Its specs,
    such as `optimizer` and `sharding`, are built on first use, so a plan that a search rejects does
    not pay for them. They depend only on `source`, except for the shard specs.

    Fields:
        source: The `Plan` with the chosen defaults filled in. `source.replace` discards those
            defaults, so its result must be resolved again.
        profile: The calibration constants for the plan's hardware, software and site.
        explicit_profile: The profile that the caller passed in place of the plan's own. It also
            applies to plans derived from this one, such as a worker's.
        work_split: The shares of unequal GPUs, if the plan balances them by time.
        scheme_bytes: In the plan of one worker, what its relaxed scheme also holds on each GPU.
            That is no part of the worker's step, but the choice of defaults leaves room for it.
        num_microbatches: The most that any DP replica runs.
    """

    source: Plan
    built_model: Model
    built_cluster: Cluster
    profile: Profile
    explicit_profile: Profile | None = None
    work_split: WorkSplit | None = None
    scheme_bytes: Bytes = 0.0

    # Fields rather than properties, because lowering reads them in its inner loops.
    model: ModelSection = field(init=False)
    batch: BatchSection = field(init=False)
    parallelism: ParallelismSection = field(init=False)
    training: TrainingSection = field(init=False)
    synchronization: SynchronizationSection = field(init=False)
    rollout: RolloutSection | None = field(init=False)
    stage_times: StageTimesSection | None = field(init=False)
    device_step: DeviceStepSection | None = field(init=False)
    cluster: ClusterSection = field(init=False)
    run: RunSection | None = field(init=False)
    world_size: int = field(init=False)
    num_microbatches: int = field(init=False)
    moe_dispatcher: str = field(init=False)
    simulates_workers: bool = field(init=False)
    has_run_budget: bool = field(init=False)

    def __post_init__(self) -> None:
        """Copy the sections and derived values from the underlying `Plan`."""
        for name in _COPIED_FIELDS:
            object.__setattr__(self, name, getattr(self.source, name))
        if self.work_split and self.work_split.microbatches:
            object.__setattr__(self, "num_microbatches", max(self.work_split.microbatches))

    @property
    def microbatches_per_replica(self) -> tuple[int, ...]:
        """The micro-batches that each DP replica runs in a step."""
        if self.work_split and self.work_split.microbatches:
            return self.work_split.microbatches
        return (self.num_microbatches,) * self.parallelism.data

    @cached_property
    def has_unequal_replicas(self) -> bool:
        """Whether ranks differ in their nodes, or replicas in their shares of the batch."""
        if self.work_split and self.work_split.microbatches:
            return True
        return self.simulates_workers and self.cluster.has_unequal_nodes

    @cached_property
    def traits(self) -> Traits:
        """How the plan's library and framework behave where no key describes it."""
        return self.training.traits

    @cached_property
    def dtype_bytes(self) -> int:
        """The size of a weight or activation in the compute dtype."""
        return get_dtype_bytes(self.training.precision)

    @cached_property
    def grad_dtype_bytes(self) -> int:
        """The size of a gradient element."""
        return get_dtype_bytes(self.training.gradient_precision)

    @cached_property
    def param_precision(self) -> str:
        """The dtype in which parameters are stored between steps."""
        training = self.training
        is_zero3 = self.sharding is not None and self.sharding.zero_stage == 3
        # The shards are the fp32 master copy, unless there is none or the host has it.
        stores_master = is_zero3 and training.master_weights and not training.has_cpu_optimizer
        return training.parameter_precision or ("fp32" if stores_master else training.precision)

    @cached_property
    def param_dtype_bytes(self) -> int:
        """The size of a stored parameter, which is also its size between workers and servers."""
        return get_dtype_bytes(self.param_precision)

    @cached_property
    def frozen_dtype_bytes(self) -> int:
        """The size of a stored frozen weight that is not quantized.

        A model that is loaded in fp32 for FSDP's mixed precision has fp32 shards of these too.
        """
        if self.has_upcast_frozen_weights:
            return get_dtype_bytes("fp32")
        training = self.training
        is_fp32_model = training.parameter_precision == "fp32" and not training.autocast
        has_one_dtype = self.parallelism.zero == 3 and self.model.adapter_precision in {
            None,
            "base",
        }
        return self.param_dtype_bytes if is_fp32_model and has_one_dtype else self.dtype_bytes

    @cached_property
    def has_upcast_frozen_weights(self) -> bool:
        """Whether LoRA's unquantized frozen weights are fp32 in a 16-bit job."""
        training = self.training
        if not self.model.lora_rank or self.dtype_bytes == get_dtype_bytes("fp32"):
            return False
        if training.frozen_precision:
            return training.frozen_precision == "fp32"
        return self.may_prepare_for_kbit_training

    @property
    def may_prepare_for_kbit_training(self) -> bool:
        """Whether the user's own script sets up unsharded QLoRA, as PEFT's manual shows it.

        No such script is assumed for unquantized experts, because it would double the model.
        """
        tool = TOOLS.get(self.training.tool or "")
        if (tool and not tool.runs_own_script) or self.traits.casts_parameters:
            return False
        is_peft = self.model.kernels in {None, "liger", *HF_KERNELS}
        if not (is_peft and self.parallelism.zero < 2 and self.uses_bitsandbytes):
            return False
        has_experts = self.built_model.shape and self.built_model.shape.experts
        is_stacked = has_experts and stacks_experts(self.model, self.training)
        return not is_stacked or bool(self.model.quantize_experts)

    @cached_property
    def uses_bitsandbytes(self) -> bool:
        """Whether bitsandbytes holds the quantized frozen weights."""
        tool = TOOLS.get(self.training.tool or "")
        if not self.model.lora_rank or (tool and tool.quantizes_with_torchao):
            return False
        dequantize = find_dequantization(self.built_model)
        return dequantize is not None and dequantize.format in BITSANDBYTES_FORMATS

    @cached_property
    def optimizer(self) -> OptimizerSpec:
        """The optimizer's state, memory traffic and temporaries per parameter."""
        return build_optimizer_spec(self.source, self.built_model, self.param_precision)

    @cached_property
    def sharding(self) -> ShardingConfig | None:
        """The ZeRO and FSDP settings, or None if nothing is sharded."""
        return build_sharding_config(self.source, self.built_model)

    @cached_property
    def data_parallel(self) -> DataParallelSpec:
        """The scheme by which replicas synchronize."""
        return build_data_parallel_spec(self.source)

    @cached_property
    def shard_spec(self) -> ShardSpec:
        """One GPU's share of a micro-batch of full-length samples."""
        return build_shard_spec(self.source, self.built_model)

    @cached_property
    def timing_shard_spec(self) -> ShardSpec:
        """The same at the mean sample length, which is used for time but not for memory."""
        shard = self.shard_spec
        if self.batch.mean_length is None:
            return shard
        token_fraction, key_fraction = computed_work_fractions(self.source, self.built_model)
        return replace(
            shard, samples=token_fraction * shard.samples, attended_fraction=key_fraction
        )

    @cached_property
    def has_dtensor_parameters(self) -> bool:
        """Whether sharded parameters are DTensors, as under FSDP2 and torch's TP."""
        return has_dtensor_parameters(self.model, self.training, self.parallelism)

    @cached_property
    def uses_transformers_tp(self) -> bool:
        """Whether TP wraps each linear layer of a Transformers model on its own."""
        return uses_transformers_tp(self.model, self.training, self.parallelism)

    @cached_property
    def has_tied_embedding_copy(self) -> bool:
        """Whether tied embeddings need a copy, because the end stages are on different ranks."""
        placement = self.parallelism.placement
        return set(placement[0]) != set(placement[-1])

    def layer_settings(self, layer: Layer) -> LayerSettings:
        """Return the plan-wide settings with a layer's overrides applied."""
        if layer not in self._settings_by_layer:
            self._settings_by_layer[layer] = resolve_layer_settings(self.parallelism, layer)
        return self._settings_by_layer[layer]

    @cached_property
    def _settings_by_layer(self) -> dict[Layer, LayerSettings]:
        return {}

    def with_microbatch_count(self, count: int) -> ResolvedPlan:
        """Return a copy in which every replica runs `count` micro-batches of the same stages."""
        split = self.work_split and self.work_split._replace(microbatches=None)
        plan = replace(self, work_split=split)
        object.__setattr__(plan, "num_microbatches", count)
        return plan

    def with_profile(self, profile: Profile) -> ResolvedPlan:
        """Return a copy with another calibration profile, keeping the defaults and specs."""
        plan = copy(self)
        object.__setattr__(plan, "profile", profile)
        object.__setattr__(plan, "explicit_profile", profile)
        return plan


_COPIED_FIELDS = tuple(spec.name for spec in fields(ResolvedPlan) if not spec.init)
