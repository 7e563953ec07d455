"""Apply a plan's default kernels and per-layer settings to its base model."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache
from typing import Literal

from rehearsal.models.attention_layers.hf_indexer import freeze_indexers
from rehearsal.models.captured.file_format import Precision
from rehearsal.models.convolutional.batch_norm_fusion import (
    fuse_batch_norms,
    fuse_norms_into_convolutions,
    use_library_pooling,
)
from rehearsal.models.fine_tuning.objective_heads import (
    HeadSpec,
    with_objective_head,
    without_adapters,
)
from rehearsal.models.model import Model
from rehearsal.models.non_transformers.lstm import apply_lstm_kernels
from rehearsal.models.transformer_layers.selective_recompute import set_recompute_modules
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS, HF_MODULE_KERNELS
from rehearsal.models.transformer_layers.vision_encoder import skip_frozen_backward
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.planning.model_setup.block_selection import with_block_selection
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.model_setup.replicated_layers import with_replicated_layers
from rehearsal.simulator.planning.model_setup.transformers_tp import with_tp_plan
from rehearsal.simulator.planning.post_training.objectives import Role
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.hardware import FULL_PRECISIONS

_Fusion = Literal[
    "cudnn-lstm", "cudnn-norms", "compiled-norms", "norms-into-convolutions", "library-pooling"
]
_NO_LAYER_SETTINGS = ParallelismSection()


@dataclass(frozen=True, slots=True)
class _ModelCacheKey:
    """The cache key of a model with its kernel fusions and per-layer settings applied."""

    base_model: Model
    fusions: tuple[_Fusion, ...]
    layer_settings: tuple[object, ...]
    head: HeadSpec | None
    parallelism: ParallelismSection = field(compare=False)
    has_input_grads: bool = False


def build_customized_model(
    section: ModelSection, training: TrainingSection, parallelism: ParallelismSection, device: str
) -> Model:
    """Build a plan's model with its default kernel fusions and per-layer settings applied.

    Plans that train the same model get the same object, because lowering is cached by its identity.
    """
    is_stacked = section.lora_rank is not None and stacks_experts(section, training)
    model = build_model(section, is_stacked=is_stacked)
    if model.is_captured:
        model = build_model(section, _select_trace_precision(training))
    elif training.autocast and model.shape and not model.shape.upcasts_logits:
        # Autocast computes the cross-entropy in fp32, even if the model's own code does not.
        upcast = section.with_derived(loss_precision=section.loss_precision or "fp32")
        model = build_model(upcast, is_stacked=is_stacked)
    model = with_tp_plan(model, section, training, parallelism)

    # The cache key holds only what changes the model, so that other layouts share one object.
    fusions = _default_fusions(model, section, training, device)
    rules = parallelism.layers
    depends_on_stages = "cudnn-lstm" in fusions or any(
        rule.stage_blocks is not None for rule in rules
    )
    partition = (parallelism.num_stages, parallelism.stages) if depends_on_stages else None
    layer_settings = (parallelism.recompute_modules, rules, partition)
    tool = TOOLS.get(training.tool or "")
    is_tiled = tool and tool.tiles_logits and section.fused_loss and section.kernels in HF_KERNELS
    if model.is_captured:  # it keeps the loss that was recorded
        is_tiled = False
    head = _select_head(training, None) if is_tiled or training.objective != "supervised" else None
    has_input_grads = (
        model.vision is not None
        and model.vision.encoder.has_input_hook
        and parallelism.recompute == "full"
        and _enables_input_grads(training)
    )
    key = _ModelCacheKey(model, fusions, layer_settings, head, parallelism, has_input_grads)
    return _customize_model(key)


def runs_transformers(section: ModelSection, training: TrainingSection) -> bool:
    """Return whether the job runs the modules of Transformers, also if patched or compiled."""
    return section.kernels in HF_MODULE_KERNELS or training.traits.runs_hf_trainer


def stacks_experts(section: ModelSection, training: TrainingSection) -> bool:
    """Return whether one tensor holds the weights of all experts, as in transformers 5."""
    if training.stacked_experts is not None:
        return training.stacked_experts
    # These kernels stand for Megatron-DeepSpeed, which has its own models.
    by_library = training.traits.stacks_experts and section.kernels != "fused-norm"
    return by_library or (training.tool is not None and TOOLS[training.tool].stacks_experts)


def _enables_input_grads(training: TrainingSection) -> bool:
    """Return whether checkpointing backpropagates through a frozen vision encoder."""
    tool = TOOLS.get(training.tool or "")
    return training.traits.enables_input_grads and (not tool or tool.checkpoints_frozen_layers)


def _select_trace_precision(training: TrainingSection) -> Precision:
    """Return which of a captured model's traces (fp32, autocast, bf16) the plan needs."""
    if training.precision in FULL_PRECISIONS:
        return "fp32"
    return "autocast" if training.autocast else "bf16"


def with_role_head(model: Model, training: TrainingSection, role: Role) -> Model:
    """Return a plan's model with the scoring or value head of `role` in place of its loss."""
    head = _select_head(training, role)
    return _customize_model(_ModelCacheKey(model, (), (), head, _NO_LAYER_SETTINGS))


def _select_head(training: TrainingSection, role: Role | None) -> HeadSpec:
    dtype_bytes = 4.0 if training.precision in FULL_PRECISIONS else 2.0
    logit_bytes = 4.0 if training.traits.upcasts_head_outputs else dtype_bytes
    head = HeadSpec(training.objective, "loss", dtype_bytes, logit_bytes, training.entropy_bonus)
    match role:
        case "policy":
            return head._replace(use="entropy")
        case "reference":
            return head._replace(use="score")
        case "critic":
            return head._replace(use="value")
    return head


def _default_fusions(
    model: Model, section: ModelSection, training: TrainingSection, device: str
) -> tuple[_Fusion, ...]:
    """Return the kernel fusions that the device's software applies unless the plan names kernels.

    cuDNN has fused normalization kernels for 16-bit dtypes, which TensorFlow and NVIDIA's MXNet
    use. PyTorch fuses them only when it compiles. The TPU and Gaudi compilers always fuse them. On
    a GPU, cuDNN runs stacked recurrent layers. Only eager PyTorch has its own pooling kernels.
    """
    if model.is_captured or model.family not in {"lstm", "convolutional"}:
        return ()
    device_spec = load_device(device)
    kernels = section.kernels
    if model.family == "lstm":
        is_gpu = not (device_spec.is_cpu or device_spec.has_compiler)
        return ("cudnn-lstm",) if is_gpu and kernels is None else ()
    if device_spec.has_compiler and kernels is None:
        return ("compiled-norms", "norms-into-convolutions")
    if device_spec.has_compiler and kernels == "compiled":
        return ("norms-into-convolutions",)
    defaults_to_eager = training.traits.defaults_to_eager_kernels
    uses_cudnn_norms = not defaults_to_eager and training.precision in {"fp16", "bf16"}
    if uses_cudnn_norms and kernels is None:
        return ("cudnn-norms", "library-pooling")
    is_eager_torch = kernels == "eager" or (kernels is None and defaults_to_eager)
    return () if is_eager_torch else ("library-pooling",)


@lru_cache(maxsize=256)
def _customize_model(key: _ModelCacheKey) -> Model:
    model = freeze_indexers(key.base_model)
    parallelism = key.parallelism
    if "cudnn-lstm" in key.fusions:
        model = apply_lstm_kernels(model, None, parallelism.num_stages)
    if "cudnn-norms" in key.fusions:
        model = fuse_batch_norms(model, "fused-norm")
    if "compiled-norms" in key.fusions:
        model = fuse_batch_norms(model, "compiled")
    if "norms-into-convolutions" in key.fusions:
        model = fuse_norms_into_convolutions(model)
    if "library-pooling" in key.fusions:
        model = use_library_pooling(model)
    if key.has_input_grads:
        model = skip_frozen_backward(model, has_input_grads=True)
    if key.head:
        model = with_objective_head(model, key.head)
        if key.head.use == "score":
            model = without_adapters(model)
    if modules := parallelism.recompute_modules:
        model = set_recompute_modules(model, modules)
    model = with_block_selection(model, parallelism)
    return with_replicated_layers(model, parallelism.layers)
