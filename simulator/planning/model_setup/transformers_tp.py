"""Which plans shard parameters as DTensors, and which of them use Transformers' own TP."""

from __future__ import annotations

from rehearsal.models.model import Model
from rehearsal.models.transformer_layers.hf_tensor_parallel import apply_tp_plan
from rehearsal.models.transformer_layers.transformer_shape import HF_MODULE_KERNELS
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection


def has_dtensor_parameters(
    model: ModelSection, training: TrainingSection, parallelism: ParallelismSection
) -> bool:
    """Return whether a plan's sharded parameters are DTensors, as under FSDP2 and torch's TP."""
    is_native = training.traits.uses_torch_sharding and model.kernels != "xla"
    is_fsdp2 = parallelism.fsdp_version == 2 and parallelism.gather != "weight"
    return is_native and is_fsdp2 and training.traits.has_dtensors


def uses_transformers_tp(
    model: ModelSection, training: TrainingSection, parallelism: ParallelismSection
) -> bool:
    """Return whether TP wraps each linear layer of a Transformers model on its own."""
    is_plain_tp = parallelism.tensor > 1 and not parallelism.sequence
    has_modules = model.kernels in HF_MODULE_KERNELS
    return is_plain_tp and has_modules and has_dtensor_parameters(model, training, parallelism)


def with_tp_plan(
    model: Model, section: ModelSection, training: TrainingSection, parallelism: ParallelismSection
) -> Model:
    """Return the model as Transformers shards it, if the plan uses its TP."""
    # Tools that add EP to a Transformers model shard it with their own code.
    is_applied = uses_transformers_tp(section, training, parallelism) and parallelism.expert == 1
    return apply_tp_plan(model) if is_applied else model
