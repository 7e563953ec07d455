"""The share of a micro-batch that one GPU computes, and its dtypes."""

from __future__ import annotations

from rehearsal.models.kernel_work import QuantizationSpec, ShardSpec
from rehearsal.models.model import Model
from rehearsal.simulator.planning.model_setup.transformers_tp import has_dtensor_parameters
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.precision.low_precision import LOW_PRECISION_FORMATS
from rehearsal.simulator.planning.specs.expert_shard import build_expert_shard_spec


def build_shard_spec(plan: Plan, model: Model) -> ShardSpec:
    """Describe one GPU's share of a micro-batch of full-length samples."""
    parallelism = plan.parallelism
    dims = plan.parallelism.parallel_dims
    tp_size = dims.tensor
    has_dtensors = has_dtensor_parameters(plan.model, plan.training, parallelism)
    return ShardSpec(
        samples=sequences_per_sample(plan.training) * plan.batch.micro / dims.context,
        tp_size=tp_size,
        sp_size=tp_size if parallelism.sequence else 1,
        dtype_bytes=get_dtype_bytes(plan.training.precision),
        grad_dtype_bytes=get_dtype_bytes(plan.training.gradient_precision),
        cp_size=dims.context,
        fuse_grad_accumulation=plan.training.fused_accumulation,
        quantization=build_quantization_spec(plan),
        experts=build_expert_shard_spec(plan, model),
        graphed_modules=plan.training.cuda_graph_modules or (),
        saves_gathered_input=parallelism.sequence and has_dtensors,
        adopts_grads=_adopts_grads(plan),
    )


def _adopts_grads(plan: Plan) -> bool:
    """Return whether autograd just stores each gradient, as in a step's only pass on one GPU.

    Otherwise a kernel adds it to an earlier one, casts it, or copies it into a bucket. A measured
    step is divided among the same kernels on any number of GPUs.
    """
    if plan.device_step is not None:
        return False
    training = plan.training
    is_freed = training.traits.allocates_gradients_lazily and training.set_to_none
    has_buffer = training.fused_accumulation or training.gradient_copies
    is_cast = get_dtype_bytes(training.gradient_precision) != get_dtype_bytes(training.precision)
    is_only_pass = plan.batch.global_ == plan.batch.micro and plan.world_size == 1
    return is_freed and is_only_pass and not (has_buffer or is_cast)


def build_quantization_spec(plan: Plan) -> QuantizationSpec | None:
    """Describe how weight GEMMs are quantized, or return None if they are not."""
    quant_format = LOW_PRECISION_FORMATS.get(plan.training.precision)
    if quant_format is None:
        return None
    scope = plan.training.quantized
    if quant_format.block_size:
        is_cached = _caches_quantized_weights(plan)
        return QuantizationSpec(
            quant_format.bytes_per_element,
            num_reads=2 if quant_format.has_tensor_scale else 1,
            scope=scope,
            is_block_scaled=True,
            is_cached=is_cached,
            # torchao's `nvfp4_mm_triton` saves only FP4 codes and scales.
            saves_quantized_inputs=is_cached or quant_format.peak_dtype == "fp4",
        )
    # In PyTorch, each TP rank casts its shard before the all-gather.
    casts_before_gather = plan.training.traits.uses_torch_tp and plan.parallelism.sequence
    num_cast_shards = plan.parallelism.tensor if casts_before_gather else 1
    return QuantizationSpec(
        quant_format.bytes_per_element, _num_cast_reads(plan.model.kernels), num_cast_shards, scope
    )


def _caches_quantized_weights(plan: Plan) -> bool:
    """Return whether quantized weights are cached for the whole step."""
    kernels = plan.model.kernels
    is_megatron_default = (
        kernels in {None, "library"} and not plan.training.traits.defaults_to_eager_kernels
    )
    return kernels == "engine" or is_megatron_default


def _num_cast_reads(kernels: str | None) -> int:
    """Return how many times the cast to FP8 reads a GEMM operand from memory.

    Eager kernels read it twice: for its largest magnitude (amax) and for the cast. torch.compile
    computes the amax in the kernel that produces the operand. Transformer Engine and Flax also cast
    there (google/flax, `fp8_ops.py`; the others from memory).
    """
    return {"engine": 0, "xla": 0, "compiled": 1}.get(kernels or "", 2)
