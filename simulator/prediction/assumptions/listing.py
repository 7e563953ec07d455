"""List all assumptions of a prediction, without predicting anything."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.objective_heads import find_tiled_logits
from rehearsal.models.fine_tuning.quantization import BITSANDBYTES_FORMATS, find_dequantization
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
)
from rehearsal.simulator.planning.libraries.layout_support_check import attends_to_own_chunks
from rehearsal.simulator.planning.libraries.plan_defaults import (
    describe_default_source,
    library_defaults,
)
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, resolve_library
from rehearsal.simulator.planning.model_setup.model_builder import (
    has_attention,
    materializes_attention_scores,
)
from rehearsal.simulator.planning.model_setup.moe_implementation import (
    has_expert_modules,
    has_experts,
    has_permute_fusion,
    resolve_grouped_gemm,
)
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.network.unseen_links import may_gain_from_custom_algorithm
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.value_types import CAST_COMPRESSIONS
from rehearsal.simulator.planning.specs.expert_shard import assumes_real_router
from rehearsal.simulator.prediction.assumptions.gpu_boards import list_written_devices
from rehearsal.simulator.prediction.assumptions.load_balancing import iter_load_balancing
from rehearsal.simulator.prediction.assumptions.plan_defaults import (
    iter_automatic_choices,
    iter_calibrated_settings,
    iter_default_hardware,
    iter_guesses,
)
from rehearsal.simulator.prediction.assumptions.record import Assumption, format_settings
from rehearsal.simulator.prediction.assumptions.topology_parameters import iter_topology_defaults
from rehearsal.simulator.prediction.assumptions.transport_limits import (
    iter_bucket_size,
    iter_nccl_rate,
    iter_rdma_window,
    iter_tcp_limits,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.results.message_stats import find_main_algorithm
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.rollout.lengths import DEFAULT_SPREAD
from rehearsal.simulator.prediction.rollout.record import RolloutRecord
from rehearsal.simulator.prediction.step.unequal_nodes import list_device_plans
from rehearsal.simulator.prediction.training_run.price_and_power import mean_list_price
from rehearsal.simulator.timing.attention_choice import (
    find_fallback_kernels,
    resolve_attention_kernel,
)
from rehearsal.simulator.timing.nccl.topology import name_collective_library
from rehearsal.topologies import catalogue
from rehearsal.units import format_quantity

COMPRESSION_KEY = "synchronization.compression"
_Default = tuple[str, object, str]
"""A dotted key, the value that it has if unset, and that value in words."""


def list_assumptions(result: Prediction) -> list[Assumption]:
    """Return one assumption for each key that the prediction used, but the user did not state."""
    plan = get_resolved_plan(result)
    source = plan.source
    from_library = library_defaults(dict(plan.source))
    defaults = chain(
        _iter_rollout_defaults(result.rollout) if result.rollout else _iter_sample_lengths(plan),
        _iter_vision_defaults(plan),
        _iter_stored_format(plan),
        _iter_software_defaults(plan),
        _iter_context_split(plan),
        _iter_list_price(plan),
    )
    assumptions = chain(
        iter_guesses(source),
        iter_calibrated_settings(source),
        iter_automatic_choices(source),
        _iter_device_variant(plan),
        list_link_assumptions(source),
        _iter_library_algorithms(result),
        _iter_compression(plan),
        (
            Assumption(key, value, "library" if key in from_library else "default", description)
            for key, value, description in defaults
            if _is_left_open(source, key)
        ),
        iter_library_defaults(source),
    )
    by_key: dict[str, Assumption] = {}
    for assumption in assumptions:
        by_key.setdefault(assumption.key, assumption)
    return list(by_key.values())


def _is_left_open(plan: Plan, key: str) -> bool:
    """Return whether a key is unset, or is `sdpa`, whose kernel depends on PyTorch's release."""
    if key == "training.attention_kernel" and plan.training.attention_kernel == "sdpa":
        return True
    return not plan.is_written(key)


def list_link_assumptions(plan: Plan | CollectivePlan) -> list[Assumption]:
    """Return the assumptions about a plan's links, which a collective has too."""
    return [
        *iter_topology_defaults(plan.cluster),
        *iter_load_balancing(plan.cluster),
        *iter_tcp_limits(plan),
        *iter_nccl_rate(plan),
        *iter_rdma_window(plan),
        *iter_bucket_size(plan),
        *iter_default_hardware(plan),
    ]


def iter_library_defaults(plan: Plan) -> Iterator[Assumption]:
    """Yield the values that `training.library` and `training.tool` give to unset keys."""
    for key, value in library_defaults(dict(plan)).items():
        section, _, name = key.partition(".")
        if value != type(getattr(plan, section)).model_fields[name].default:
            is_size = isinstance(value, float) and value > 1  # a bucket, and no probability
            setting = format_settings({key: format_quantity(value, "B") if is_size else value})
            description = f"{setting}, from {describe_default_source(plan.training)}"
            yield Assumption(key, value, "library", description)


def list_implied_defaults(plan: ResolvedPlan) -> dict[str, object]:
    """Return the values that the model, the GPU or the software gives to keys that stay unset."""
    defaults = [*_iter_software_defaults(plan), *_iter_list_price(plan)]
    values = {key: value for key, value, _ in defaults if value is not None}
    if plan.built_model.shape:
        values["model.sequence_length"] = plan.built_model.tokens_per_sample
    return {key: value for key, value in values.items() if not plan.source.is_written(key)}


def _iter_device_variant(plan: ResolvedPlan) -> Iterator[Assumption]:
    """Yield the variant of the GPU that a short name such as `a100` stands for."""
    for key, written in list_written_devices(plan.cluster).items():
        name = catalogue.resolve_device_name(written)
        if "-" not in written and name.startswith(f"{written}-"):
            yield Assumption(key, name, "hardware", f"{written} stands for the {name}")


def _iter_library_algorithms(result: Prediction) -> Iterator[Assumption]:
    """Yield the library's algorithms where custom ones may use the links better."""
    if not may_gain_from_custom_algorithm(result.plan):
        return
    messages = result.run.messages if result.run and result.run.messages else result.messages[0]
    library = name_collective_library(result.cluster)
    main = find_main_algorithm(messages)
    mostly = f", mostly {main}" if main else ""
    description = f"{library}'s algorithms{mostly}; custom ones must be written with send/recv"
    yield Assumption(ALGORITHM_KEY, AUTO_ALGORITHM, "default", description)


def _iter_compression(plan: ResolvedPlan) -> Iterator[Assumption]:
    """Yield the implementation that gradient compression is taken to have."""
    sync = plan.synchronization
    key = "synchronization.overlap"
    method = sync.compression
    if method in {None, *CAST_COMPRESSIONS} or plan.parallelism.num_replicas == 1:
        return
    if method != "power-sgd":
        description = f"{method} compression by unfused operators; PyTorch has no hook for it"
        yield Assumption(COMPRESSION_KEY, method, "default", description)
    elif sync.overlap and not plan.source.is_written(key):
        description = "PyTorch's PowerSGD hook, which stops the backward pass for each bucket"
        yield Assumption(key, True, "default", description)


def _iter_list_price(plan: ResolvedPlan) -> Iterator[_Default]:
    if plan.run is None or plan.run.prices or not plan.has_run_budget:
        return
    if price := mean_list_price(plan.source):
        description = f"a low on-demand price, ${price:.2f} per GPU-hour"
        if any(group.price is not None and group.nodes for group in plan.cluster.groups):
            description += ", for the groups without a price"
        yield "run.price", price, description


def _iter_rollout_defaults(record: RolloutRecord) -> Iterator[_Default]:
    if record.section.lengths_file is None:
        description = f"log-normal response lengths with a spread of {DEFAULT_SPREAD}"
        yield "rollout.length_spread", DEFAULT_SPREAD, f"{description} (see rollout.lengths_file)"
    tp_size = record.generators.tp_size
    fraction = record.generators.memory_fraction
    if record.section.tensor is None:
        description = f"generator TP {tp_size}, which leaves room for the KV cache"
        yield "rollout.tensor", tp_size, description
    yield "rollout.memory_fraction", fraction, f"generators take {fraction:.0%} of GPU memory"
    if record.section.cuda_graph:
        yield "rollout.cuda_graph", True, "generators decode with CUDA graphs"
    if record.section.sleep and not record.section.gpus:
        yield "rollout.sleep", True, "generators free their memory while the trainer runs"
    if record.section.offload is None and (offloaded := record.memory.offloaded):
        description = f"offloaded between phases in order to fit: {', '.join(offloaded)}"
        yield "rollout.offload", offloaded, description


def _iter_sample_lengths(plan: ResolvedPlan) -> Iterator[_Default]:
    if plan.built_model.shape is None or not _has_varying_samples(plan.source):
        return
    length = plan.built_model.tokens_per_sample
    yield "batch.mean_length", length, f"every sample has the full length of {length:,} tokens"
    if mean_length := plan.batch.mean_length:
        description = "sample lengths whose standard deviation is half of their mean"
        yield "batch.length_deviation", mean_length / 2, description


def _iter_vision_defaults(plan: ResolvedPlan) -> Iterator[_Default]:
    vision = plan.built_model.vision
    if plan.built_model.has_idle_encoders and plan.model.images_per_sample is None:
        yield "model.load_encoders", True, "samples of text alone, but the encoders are loaded"
    if vision is None or not vision.images:
        return
    if vision.encoder.max_tiles > 1:
        yield "model.image_tiles", vision.tiles // vision.images, vision.describe_tiles()
    elif not vision.encoder.has_fixed_resolution:
        yield "model.image_pixels", vision.pixels, f"images of {vision.pixels:,} pixels"
    yield "model.freeze_vision_encoder", False, "the vision encoder is not frozen"


def _iter_stored_format(plan: ResolvedPlan) -> Iterator[_Default]:
    if plan.may_prepare_for_kbit_training and plan.has_upcast_frozen_weights:
        description = "fp32 embeddings and head, as after PEFT's prepare_model_for_kbit_training"
        yield "training.frozen_precision", "fp32", description
    if stored_format := plan.built_model.dequantized_from:
        description = f"the checkpoint is dequantized for training, not kept in {stored_format}"
        yield "model.quantization", "none", description


def _iter_context_split(plan: ResolvedPlan) -> Iterator[_Default]:
    """Yield how CP cuts a causal sequence, unless the library has only the balanced cut."""
    parallelism = plan.parallelism
    training = plan.training
    if not attends_to_own_chunks(parallelism) or plan.built_model.attention != "causal":
        return
    library = resolve_library(training.library, training.tool) if training.library else None
    key = "parallelism.context_balanced"
    if not parallelism.context_balanced:
        yield key, False, "CP with one contiguous chunk per rank, so the last rank is the slowest"
    elif library is None or "context_balanced" in library.support.features:
        yield key, True, "load-balanced CP, with an early and a late chunk on each rank"


def _has_varying_samples(plan: Plan) -> bool:
    """Return whether a plan suggests a data set of documents, and not a stream of tokens."""
    if plan.batch.padding is not None or plan.batch.mean_length is not None:
        return True
    if plan.run is None:
        return False
    # Megatron-LM's --train-samples counts full sequences.
    is_finetuning = bool(plan.model.lora_rank) or plan.training.traits.runs_hf_trainer
    return plan.run.epochs is not None or (plan.run.samples is not None and is_finetuning)


def _describe_attention(plan: ResolvedPlan) -> str:
    """Name the attention kernel, and those of the heads that it does not take."""
    device = plan.built_cluster.device
    kernel = resolve_attention_kernel(plan.source, plan.built_model, device, plan.profile)
    if not kernel:
        return ""
    fallbacks = find_fallback_kernels(plan.source, plan.built_model, device, plan.profile)
    others = dict.fromkeys(f"{other} for heads of {call.head_dim}" for call, other in fallbacks)
    text = f"the {kernel} attention kernel"
    return f"{text} ({', '.join(others)})" if others else text


def _iter_software_defaults(plan: ResolvedPlan) -> Iterator[_Default]:
    """Yield the settings of a transformer that depend on launch flags or the software's release."""
    model = plan.built_model
    parallelism = plan.parallelism
    device = plan.built_cluster.device
    if not has_attention(model):
        return
    if plan.training.library is None:
        yield "training.library", None, "generic framework settings (training.library is not set)"
    yield from _iter_loss(plan)
    if parallelism.recompute == "none" and not parallelism.layers:
        yield "parallelism.recompute", "none", "no activation checkpointing"
    if materializes_attention_scores(model):
        yield "model.attention", "materialized", "no FlashAttention (model.attention)"
    elif kernel := resolve_attention_kernel(plan.source, model, device, plan.profile):
        descriptions = filter(None, map(_describe_attention, list_device_plans(plan)))
        yield "training.attention_kernel", kernel, " or ".join(dict.fromkeys(descriptions))
    if has_experts(model):
        yield from _iter_moe_defaults(plan)
    has_a100 = any(each.profile == "a100" for each in plan.cluster.list_devices())
    if plan.traits.has_zero_3_hooks and parallelism.zero == 3 and has_a100:
        yield "cluster.profile", "a100", "a recent release of DeepSpeed's ZeRO-3"
    library = LIBRARIES.get(plan.training.library or "")
    if library and library.sharded_recipe and parallelism.num_replicas > 1:
        yield "parallelism.zero", 0, "no distributed optimizer"
    if library and library.has_tuning_flags and 1 < parallelism.pipeline < model.num_blocks:
        yield "parallelism.schedule", "1f1b", "a pipeline without virtual stages"


def _iter_moe_defaults(plan: ResolvedPlan) -> Iterator[_Default]:
    grouped_gemm = resolve_grouped_gemm(plan.source)
    is_fused = has_permute_fusion(plan.source)
    yield "training.grouped_gemm", grouped_gemm, f"{grouped_gemm} grouped GEMMs for the experts"
    weights = find_dequantization(plan.built_model, ExpertLinear)
    if weights and weights.format in BITSANDBYTES_FORMATS and not plan.traits.stacks_experts:
        yield "model.quantize_experts", True, "quantized experts, unlike in transformers 5"
    if grouped_gemm == "loop" and not has_expert_modules(plan.source):
        yield "training.stacked_experts", True, "stacked experts, as in transformers 5"
    yield (
        "training.permute_fusion",
        is_fused,
        f"{'a ' if is_fused else 'an un'}fused MoE permutation",
    )
    if assumes_real_router(plan.source):
        imbalance = plan.shard_spec.experts.load_imbalance
        description = f"a real MoE router: the busiest GPU gets {imbalance:g} times the mean load"
        yield "parallelism.expert_imbalance", imbalance, description
    if plan.parallelism.expert > 1 and plan.moe_dispatcher == "nccl":
        yield "training.moe_dispatcher", "nccl", "NCCL's all-to-all as the MoE dispatcher"


def _iter_loss(plan: ResolvedPlan) -> Iterator[_Default]:
    """Yield how the loss is computed, which decides how many copies of the logits exist."""
    model = plan.built_model
    key = "model.fused_loss"
    shape = model.shape
    if shape and shape.is_classifier:
        return
    if plan.model.kernels == "compiled" and plan.model.fused_loss is not False:
        yield key, True, "a compiled loss: torch.compile covers it, and not only the blocks"
    elif shape and shape.loss_kernels == "engine":
        yield key, True, "a fused cross-entropy loss"
    elif shape and shape.loss_chunks == 1 and not find_tiled_logits(model.layers[-1]):
        is_trl = shape.hf_implementation and plan.training.objective in {"dpo", "distillation"}
        release = ", as in TRL until 1.14" if is_trl else ""
        yield key, False, f"an unfused loss that holds all logits{release}"
        if shape.upcasts_logits and plan.dtype_bytes < 4 and plan.training.tool is None:
            yield "model.loss_precision", "fp32", "the loss upcasts the logits to fp32"
