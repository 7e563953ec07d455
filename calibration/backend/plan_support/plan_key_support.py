"""How a real run handles each plan key, so that it matches the prediction.

Each key is one of:

* `ExecutedKey`: the run follows it. `plan_checks.py` rejects bad combinations.
* `RejectedKey`: any value but the default is an error.
* `OverriddenKey`: it selects an optimization that this backend lacks. It is replaced in both the
  run and the prediction, and the report lists the change.
* `HardwareKey`: it describes the hardware, which a run cannot change.
* `ReportKey`: it changes neither the job nor its predicted step.

`tests/oracles/run_law.py` holds each key to its row.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rehearsal.calibration.backend.plan_support.library_defaults import (
    SOFTWARE_KEYS,
    state_library_defaults,
)
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    LIBRARY_ALGORITHM,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.conventions import NCCL_DISABLE_VARIABLES, SOCKETS_KEY
from rehearsal.simulator.interop.nccl_variables import build_nccl_variables
from rehearsal.simulator.planning.model_setup.model_builder import VISION_KEYS, build_model
from rehearsal.simulator.planning.network.unseen_links import has_unseen_links
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.post_training.objectives import (
    build_reference_section,
    is_reinforcement_learning,
)
from rehearsal.simulator.planning.sections.cluster import NetworkSection
from rehearsal.simulator.planning.sections.short_keys import WINDOW_KEY
from rehearsal.simulator.planning.sections.value_types import (
    CAST_COMPRESSIONS,
    PER_OP_RECOMPUTE_MODES,
)
from rehearsal.simulator.planning.specs.outer_step import locate_outer_step
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.resolve import fits_in_memory, resolve_plan
from rehearsal.simulator.prediction.workers.scheme_recording import record_scheme
from rehearsal.simulator.primitives.compression.compressed_sizes import INTEGER_BITS
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import get_link, link_names
from rehearsal.units import format_quantity

UNSUPPORTED_MESSAGE = "is not supported in real runs yet (only in simulation)"


@dataclass(frozen=True, slots=True)
class ExecutedKey:
    """A plan key that a real run honors; `allowed_values`, if any, restrict its value."""

    allowed_values: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class RejectedKey:
    """A plan key that real runs support only at its default; the error names `feature`."""

    feature: str


@dataclass(frozen=True, slots=True)
class OverriddenKey:
    """A plan key whose value is replaced in both the real run and its prediction.

    Fields:
        value: The replacement; None removes the key. A function computes it from the plan and the
            requested value.
        reason: Explanation shown to the user.
    """

    value: Callable[[Plan, Any], Any] | str | float | None
    reason: str


@dataclass(frozen=True, slots=True)
class HardwareKey:
    """A plan key that describes the hardware: it changes the prediction, but not the run."""


@dataclass(frozen=True, slots=True)
class ReportKey:
    """A plan key that only reports read."""


KeyHandling = ExecutedKey | RejectedKey | OverriddenKey | HardwareKey | ReportKey


def _override_kernels(plan: Plan, kernels: str | None) -> str | None:
    """Select eager kernels, unless the model has no choice or uses cuDNN's LSTM."""
    model = plan.build_model()
    if model.shape is not None:
        return "eager"
    return "eager" if kernels and model.family == "convolutional" else None


def _override_if_set(value: Any) -> Callable[[Plan, Any], Any]:
    """Build an override that replaces a plan key with `value` only if the key is set."""
    return lambda _, requested: None if requested is None else value


def _averages_by_shard_on_graph(plan: Plan) -> bool:
    """Return whether workers on a graph average by an all-to-all and an all-gather."""
    sync = plan.synchronization
    if not plan.cluster.has_graph:
        return False
    if not sync.is_function:
        return sync.all_reduces_parameters and sync.payload in INTEGER_BITS
    forms = record_scheme(resolve_plan(plan), seed=0).list_averaged_forms()
    return any(form and form.encoding and form.encoding.averaging == "by shard" for form in forms)


def _runs_torch_collectives(plan: Plan) -> bool:
    """Return whether torch's own collectives cross a graph, beside or instead of all-reduces."""
    sync = plan.synchronization
    parallelism = plan.parallelism
    if _averages_by_shard_on_graph(plan):
        return True
    group_size = parallelism.tensor * max(parallelism.context, parallelism.expert)
    has_others = parallelism.zero or group_size > plan.cluster.gpus_per_node
    is_compressed = sync.compression not in {None, *CAST_COMPRESSIONS}
    return bool(has_others or is_compressed) and has_unseen_links(plan.cluster)


def _override_algorithm(plan: Plan, requested: str) -> str:
    if _averages_by_shard_on_graph(plan):
        return LIBRARY_ALGORITHM
    if plan.training.precision.startswith("fixed") and requested not in UNNAMED_ALGORITHMS:
        return LIBRARY_ALGORITHM
    if not _runs_torch_collectives(plan):
        return requested
    if plan.synchronization.all_reduces_parameters:
        return "ring"
    return LIBRARY_ALGORITHM if requested in UNNAMED_ALGORITHMS else requested


def _override_ring_order(plan: Plan, requested: object) -> object:
    return "rank" if _runs_torch_collectives(plan) else requested


def _override_loss_chunks(plan: Plan, requested: int | None) -> int | None:
    """Keep `model.loss_chunks` only for an unsharded LM head without fp16 loss scaling."""
    model = plan.build_model()
    parallelism = plan.parallelism
    has_lora = any(" adapter " in op.name for op in model.layers[-1].operators)
    has_plain_lm_head = model.attention == "causal" and not has_lora
    is_head_unsharded = parallelism.tensor * parallelism.num_stages == 1
    is_synchronous = plan.synchronization.scheme == "all-reduce"
    is_supervised = plan.training.objective == "supervised"
    is_supported = has_plain_lm_head and is_head_unsharded and is_synchronous and is_supervised
    return requested if not requested or (is_supported and plan.training.precision != "fp16") else 1


def _override_gather(plan: Plan, requested: str) -> str:
    """Keep a root-only wrapping for FSDP2 without a pipeline, EP or per-layer settings."""
    is_plain = plan.parallelism.num_stages * plan.parallelism.expert == 1
    return "model" if requested == "model" and is_plain and not plan.parallelism.layers else "layer"


def _override_attention(plan: Plan, requested: str | None) -> str | None:
    """Select attention without the mask, and without a window that the sequence reaches."""
    shape = plan.build_model().shape
    if shape is None:
        return requested
    reference = build_model(build_reference_section(plan.model, plan.training)).shape or shape
    # Unfused attention computes every score anyway, but in RL a window also limits the KV cache.
    for each in (shape, reference):
        if each.has_short_window and (each.has_fused_attention or plan.rollout):
            return "full"
    return "flash" if shape.attention == "masked" else requested


def _override_autocast(plan: Plan, _: bool) -> bool:
    training = plan.training
    has_fsdp = plan.parallelism.zero == 3 and plan.parallelism.num_replicas > 1
    is_mixed = training.parameter_precision == "fp32" and training.precision in {"fp16", "bf16"}
    return is_mixed and not has_fsdp


def _override_padding_mask(plan: Plan, requested: bool | None) -> bool | None:
    shape = plan.build_model().shape
    is_masked = shape and shape.traits.has_padding_mask and not shape.traits.is_causal
    return False if is_masked else requested


def _override_recompute(_: Plan, recompute: str | None) -> str | None:
    return "full" if recompute in PER_OP_RECOMPUTE_MODES else recompute


def _override_schedule(plan: Plan, requested: str) -> str:
    """Keep a schedule that splits the backward pass only in a pipeline."""
    is_idle = plan.parallelism.pipeline == 1 and SCHEDULES[requested].splits_backward
    return "1f1b" if is_idle else requested


def _override_overlap_sends(plan: Plan, requested: bool | None) -> bool | None:
    """Turn it on for a pipeline on GPUs, whose hosts never wait for a send."""
    parallelism = plan.parallelism
    if parallelism.pipeline == 1:
        return requested
    # On CPUs the host is the device. Overlapped sends predict those runs up to 25 % too fast.
    device = load_device(plan.cluster.device)
    if device.is_cpu or not device.architecture:
        return None
    return requested if parallelism.overlaps_sends else True


def _override_scatter_sends(plan: Plan, requested: bool | None) -> bool | None:
    """Turn it off, unless sequence parallelism leaves each rank only its slice anyway."""
    return False if requested and not plan.parallelism.sequence else requested


def _override_overlap_passes(plan: Plan, requested: bool | None) -> bool | None:
    """Turn `overlap_passes` off under TP, EP or CP; without them it has no effect."""
    parallelism = plan.parallelism
    has_collectives = parallelism.tensor * parallelism.expert * parallelism.context > 1
    return False if parallelism.overlaps_passes and has_collectives else requested


def can_push_buckets(plan: Plan) -> bool:
    """Return whether real independent workers can push and pull their gradient buckets singly."""
    sync = plan.synchronization
    has_single_devices = (sync.workers or plan.parallelism.data) == plan.world_size
    needs_whole_shards = plan.training.optimizer == "lbfgs" or (
        sync.whole_variables and sync.compression
    )
    return sync.spec.pushes_buckets and has_single_devices and not needs_whole_shards


def _override_overlap(plan: Plan, requested: bool) -> bool:
    return requested and plan.synchronization.spec.pushes_buckets == can_push_buckets(plan)


def _override_overlap_gather(plan: Plan, requested: bool) -> bool:
    # Workers of relaxed schemes exchange their parameters right after the step.
    is_relaxed = plan.synchronization.spec.has_independent_workers
    return requested and plan.parallelism.pipeline * plan.parallelism.expert == 1 and not is_relaxed


def _is_rl_update(plan: Plan) -> bool:
    return plan.rollout is None and is_reinforcement_learning(plan.training)


def _assign_handling(section: str, names: str, handling: KeyHandling) -> dict[str, KeyHandling]:
    return {f"{section}.{name}": handling for name in names.split()}


NO_MPI = "the run uses NCCL or Gloo"
_RECOMPUTE_KEY = "parallelism.recompute"
_NO_ROLLOUT = "without [rollout], there are no advantages, so the loss is cross-entropy"
_NO_TP_OVERLAP = "TP collectives do not overlap with GEMMs"
_TORCH_COLLECTIVES = "this plan trains with torch's own collectives, in rank order"
_GLOO_IN_NODE = "Gloo uses TCP within a node"
_NCCL_IN_NODE = "kept for NCCL; Gloo's TCP within a node is predicted as copies over PCIe"
_GLOO_RATE = "Gloo's TCP between workers and servers; NCCL within a worker keeps its link"
_NCCL_KEYS = (*NCCL_DISABLE_VARIABLES, SOCKETS_KEY, "cluster.network.queue_pairs")

KEY_HANDLING: Mapping[str, KeyHandling] = {
    **dict.fromkeys(("title", "description", "run", "expect", "imported"), ReportKey()),
    "device_step": HardwareKey(),  # a table stands for all of its keys
    **_assign_handling("cluster", "nodes gpus_per_node gpus", ExecutedKey()),
    **dict.fromkeys(_NCCL_KEYS, ExecutedKey()),
    **_assign_handling(
        "cluster",
        """device groups stragglers jitter pauses cores shared_cores profile fabric nvlink_domain
        topology_file node sites background slowdowns""",
        HardwareKey(),
    ),
    **{
        key: HardwareKey()
        for name in NetworkSection.model_fields
        if (key := f"cluster.network.{name}") not in _NCCL_KEYS
    },
    "cluster.backend": OverriddenKey(None, NO_MPI),
    "cluster.read_rate": OverriddenKey(None, "batches are loaded before a step is timed"),
    "stage_times": RejectedKey("a plan with fixed stage times"),
    **_assign_handling("batch", "global micro balance", ExecutedKey()),
    **_assign_handling(
        "batch",
        "mean_length length_deviation",
        OverriddenKey(None, "all samples have the full length"),
    ),
    "batch.attends_across_samples": OverriddenKey(False, "all samples have the full length"),
    "batch.evaluation": OverriddenKey(None, "only training steps run"),
    "batch.max_tokens": OverriddenKey(None, "all samples have the full length"),
    "batch.padding": OverriddenKey(
        lambda plan, _: "max-length" if plan.rollout else None, "all samples have the full length"
    ),
    **_assign_handling(
        "model",
        """name family file parameters layers hidden heads kv_heads head_dim feed_forward
        sequence_length vocabulary dropout experts top_k expert_feed_forward
        shared_experts dense_layers q_lora_rank kv_lora_rank qk_nope_head_dim qk_rope_head_dim
        v_head_dim tied_embeddings widths image thinning""",
        ExecutedKey(),
    ),
    "model.attention": OverriddenKey(_override_attention, "SDPA gets no window and no mask"),
    "model.mtp_layers": ExecutedKey((0,)),
    "model.task": ExecutedKey(("language-modeling",)),
    "model.num_labels": RejectedKey("a classification head"),
    "model.decoder_length": RejectedKey("an encoder-decoder model"),
    **_assign_handling("model", " ".join(VISION_KEYS), RejectedKey("a vision encoder")),
    "model.node_limit": OverriddenKey(None, "routing is balanced"),
    "model.capacity_factor": ExecutedKey((1,)),
    **_assign_handling("model", "lora_rank lora_targets", ExecutedKey()),
    "model.adapter_precision": OverriddenKey(None, "the adapters have the model's precision"),
    "model.lora_dropout": OverriddenKey(None, "the adapters have no dropout"),
    "model.fused_lora": OverriddenKey(None, "the adapters run on PyTorch's eager kernels"),
    "model.modules_to_save": RejectedKey("a trained copy of a frozen module"),
    "model.fake_quantization": RejectedKey("quantization-aware training"),
    "model.quantization": ExecutedKey(("none",)),
    "model.double_quantization": RejectedKey("weight quantization"),
    "model.quantize_experts": RejectedKey("weight quantization"),
    "model.kernels": OverriddenKey(_override_kernels, "the model runs on PyTorch's eager kernels"),
    "model.fused_loss": OverriddenKey(_override_if_set(value=False), "the loss is not fused"),
    "model.loss_chunks": OverriddenKey(
        _override_loss_chunks, "the loss is chunked only without TP, PP and fp16"
    ),
    "model.loss_precision": OverriddenKey(
        lambda plan, requested: requested if plan.training.objective == "supervised" else None,
        "post-training losses run in fp32",
    ),
    "model.loss_metrics": OverriddenKey(_override_if_set(0), "no metrics are computed"),
    "model.padding_mask": OverriddenKey(_override_padding_mask, "samples have no padding"),
    **dict.fromkeys(SOFTWARE_KEYS, OverriddenKey(None, "its defaults apply, but not its code")),
    "training.framework": OverriddenKey("torch", "the run uses native PyTorch"),
    "parallelism.fsdp_version": OverriddenKey(2, "the run uses FSDP2"),
    "parallelism.root_embeddings": OverriddenKey(None, "each layer is an FSDP unit"),
    **_assign_handling(
        "parallelism",
        """tensor pipeline context data expert expert_tensor zero shard reshard
        reduce_each all_reduce_each sequence context_balanced virtual_stages memory_limit stages
        balance recompute_stops context_method""",
        ExecutedKey(),
    ),
    **_assign_handling(
        "parallelism.layers",
        """match blocks stage_blocks split scheme updates tensor zero reshard context
        context_method expert""",
        ExecutedKey(),
    ),
    "parallelism.layers.recompute": ExecutedKey(("none", "selective", "full")),
    "parallelism.schedule": OverriddenKey(_override_schedule, "there is no pipeline"),
    "parallelism.order": RejectedKey("a non-default rank order"),
    "parallelism.site_axis": HardwareKey(),  # where the nodes are, not what they run
    "parallelism.expert_neighbours": RejectedKey("hierarchical MoE dispatch"),
    "parallelism.expert_nodes": RejectedKey("node-limited routing"),
    _RECOMPUTE_KEY: OverriddenKey(_override_recompute, "whole layers are checkpointed"),
    "parallelism.recompute_modules": RejectedKey("checkpointing of single modules"),
    "parallelism.recompute_early": OverriddenKey(False, "backward passes recompute"),
    "parallelism.recompute_all": OverriddenKey(True, "every micro-batch is checkpointed"),
    "parallelism.distribute_saved_activations": OverriddenKey(False, "checkpoints are not sharded"),
    "parallelism.prefetch": OverriddenKey(1, "FSDP prefetches one layer"),
    "parallelism.gather": OverriddenKey(_override_gather, "FSDP gathers whole layers"),
    "parallelism.sum_whole": OverriddenKey(False, "PyTorch's ZeRO decides the reduction"),
    "parallelism.overlap_gather": OverriddenKey(
        _override_overlap_gather,
        "with PP, EP or a relaxed scheme, parameters are gathered after the step",
    ),
    "parallelism.overlap_tensor": OverriddenKey(False, _NO_TP_OVERLAP),
    "parallelism.async_tensor": OverriddenKey(False, _NO_TP_OVERLAP),
    "parallelism.expert_imbalance": OverriddenKey(1.0, "routing is balanced"),
    "parallelism.overlap_sends": OverriddenKey(
        _override_overlap_sends,
        "pipeline sends are asynchronous on GPUs, and fixed on CPUs",
    ),
    "parallelism.scatter_sends": OverriddenKey(
        _override_scatter_sends,
        "each TP rank sends the full activation",
    ),
    "parallelism.overlap_passes": OverriddenKey(
        _override_overlap_passes, "passes run one after the other"
    ),
    **_assign_handling(
        "training",
        """precision fraction gradient_precision parameter_precision
        master_weights history projection_rank foreach set_to_none post_validation""",
        ExecutedKey(),
    ),
    "training.autocast": OverriddenKey(
        _override_autocast, "autocast casts fp32 weights, but FSDP casts its own"
    ),
    "training.entropy_bonus": OverriddenKey("none", "the loss has no entropy term"),
    "training.objective": OverriddenKey(
        lambda plan, requested: "supervised" if _is_rl_update(plan) else requested, _NO_ROLLOUT
    ),
    "training.reference_model": OverriddenKey(
        lambda plan, requested: None if _is_rl_update(plan) else requested, _NO_ROLLOUT
    ),
    "training.optimizer": ExecutedKey(("adam", "adagrad", "lbfgs", "momentum", "muon", "sgd")),
    "training.optimizer_in_backward": OverriddenKey(False, "the optimizer runs after backward"),
    "training.ema": RejectedKey("a moving average of the weights"),
    "training.quantized": RejectedKey("FP8 or FP4 training"),
    "training.loss_parallel": OverriddenKey(_override_if_set(value=True), "logits stay sharded"),
    "training.amax_reduction_group": RejectedKey("FP8 scaling"),
    "training.dispatch_precision": OverriddenKey("compute", "tokens are not quantized"),
    "training.attention_kernel": OverriddenKey(None, "PyTorch selects the kernel"),
    "training.grouped_gemm": OverriddenKey(None, "the experts run as one torch.bmm"),
    "training.stacked_experts": OverriddenKey(None, "the experts run as one torch.bmm"),
    "training.moe_dispatcher": OverriddenKey(None, "tokens go through all_to_all_single"),
    "training.offload": OverriddenKey(False, "the optimizer runs on the device"),
    "training.offload_fraction": OverriddenKey(1.0, "the optimizer runs on the device"),
    "training.shared_expert_overlap": OverriddenKey(False, "shared experts run without overlap"),
    "training.fp8_param_gather": RejectedKey("FP8 training"),
    "training.offload_parameters": OverriddenKey(False, "parameters stay on the device"),
    "training.offload_activations": OverriddenKey(False, "activations stay on the device"),
    "training.loss_copies": OverriddenKey(1, "eager kernels already count their copies"),
    "training.convolution": OverriddenKey("auto", "PyTorch selects the algorithm"),
    "training.channels_last": OverriddenKey(
        lambda plan, requested: (
            False if plan.build_model().family == "convolutional" else requested
        ),
        "activations are NCHW",
    ),
    "training.precision_aware_optimizer": OverriddenKey(False, "PyTorch's Adam runs"),
    "training.fused_accumulation": OverriddenKey(False, "autograd accumulates gradients"),
    "training.gradient_copies": OverriddenKey(False, "the optimizer has no flat buffers"),
    "training.gradient_buffers": OverriddenKey(None, "only all-reduce buckets copy gradients"),
    "training.permute_fusion": OverriddenKey(None, "tokens are permuted by PyTorch's operators"),
    "training.router_fusion": OverriddenKey(False, "the router runs PyTorch's operators"),
    "model.load_encoders": OverriddenKey(
        lambda plan, requested: False if plan.build_model().has_idle_encoders else requested,
        "only the language model is built",
    ),
    "training.frozen_precision": RejectedKey("frozen weights in another precision"),
    "training.load_on_host": OverriddenKey(False, "no quantized weights are loaded"),
    "training.expandable_segments": OverriddenKey(False, "the allocator keeps its defaults"),
    "training.cuda_graph_modules": OverriddenKey(None, "modules are not captured"),
    "training.cuda_graph": OverriddenKey(False, "steps are not captured"),
    "training.launch_blocking": OverriddenKey(False, "launches are asynchronous"),
    **_assign_handling(
        "synchronization",
        """scheme workers servers dedicated_servers sum_on whole_variables pull softsync
        n_push copies threads n_fetch portions backup_portions bound backups period
        groups global_period synchronous_share centre prefetch payload fragments
        by_layer overlap_steps quorum grace dynamic_steps exchange neighbors writes
        compression compression_rank compression_share compression_between_nodes
        bucket arguments""",
        ExecutedKey(),
    ),
    "synchronization.overlap": OverriddenKey(
        _override_overlap, "these workers push their gradients after the backward pass"
    ),
    "synchronization.algorithm": OverriddenKey(_override_algorithm, _TORCH_COLLECTIVES),
    "synchronization.ring_order": OverriddenKey(_override_ring_order, _TORCH_COLLECTIVES),
    "synchronization.outer_step": OverriddenKey(
        lambda plan, requested: requested if locate_outer_step(plan) == "device" else "device",
        "the outer step keeps its state on the device",
    ),
    "synchronization.support": OverriddenKey(1.0, "updates are dense"),
    **_assign_handling("synchronization", "server_device bandwidth latency", HardwareKey()),
    **_assign_handling(
        "rollout",
        """prompts samples_per_prompt prompt_length response_length max_response_length
        length_spread lengths_file oversampling max_sequences gpus in_flight_updates""",
        ExecutedKey(),
    ),
    "rollout.max_staleness": OverriddenKey(
        lambda plan, requested: requested if plan.rollout and plan.rollout.gpus else 0,
        "colocated generators finish their batch",
    ),
    "rollout.tensor": OverriddenKey(1, "each generator is one rank"),
    "rollout.expert": OverriddenKey(1, "each generator is one rank"),
    "rollout.quantization": OverriddenKey(None, "generators have the trainer's weights"),
    "rollout.fp8_cache": OverriddenKey(False, "the KV cache has the weights' dtype"),
    "rollout.max_batched_tokens": OverriddenKey(8192, "prefill is not chunked"),
    "rollout.max_context_length": OverriddenKey(None, "the KV cache grows as needed"),
    "rollout.sleep": OverriddenKey(True, "the KV cache is freed after generation"),
    "rollout.offload": OverriddenKey(None, "nothing is offloaded"),
    "rollout.cuda_graph": OverriddenKey(False, "decoding is not captured"),
    "rollout.memory_fraction": OverriddenKey(None, "the KV cache grows as needed"),
}
"""The handling of each dotted key. `apply_backend_overrides` applies them in this order."""


class KeyChange(NamedTuple):
    """A plan key whose value was replaced in the run and in its prediction."""

    key: str
    planned: Any
    used: Any
    reason: str

    def __str__(self) -> str:
        """Format the change as one report line."""
        planned, used = (
            "default" if value is None else toml_value(value) for value in (self.planned, self.used)
        )
        reason = f" ({self.reason})" if self.reason else ""
        return f"{self.key}: {' → '.join(dict.fromkeys((planned, used)))}{reason}"


def apply_backend_overrides(plan: Plan) -> Plan:
    """Return the plan with each `OverriddenKey` set to the value that real runs use."""
    stated = state_library_defaults(plan)
    changes: dict[str, Any] = {}
    if plan.training.framework != "torch":
        # Its default depends on the framework, but the run can follow the plan.
        changes["training.gradient_precision"] = plan.training.gradient_precision
    changes |= {change.key: change.used for change in iter_key_overrides(stated, KEY_HANDLING)}
    overridden = stated.replace(changes)
    if _RECOMPUTE_KEY in plan.automatic_keys and _needs_recomputation(plan, overridden):
        return overridden.replace({_RECOMPUTE_KEY: "full"})
    return overridden


def _needs_recomputation(plan: Plan, overridden: Plan) -> bool:
    """Return whether a library's job is checkpointed to fit, or the backend's job has to be."""
    if resolve_plan(plan).parallelism.recompute == "full":
        return True
    splits_backward = SCHEDULES[overridden.parallelism.schedule].splits_backward
    can_recompute = plan.build_model().attention != "none" and not splits_backward
    return can_recompute and not fits_in_memory(resolve_plan(overridden))


def iter_key_overrides(plan: Plan, keys: Container[str]) -> Iterator[KeyChange]:
    """Yield a change for each of `keys` to which real runs give another value."""
    for key, handling in _iter_handlings(plan):
        if key in keys and isinstance(handling, OverriddenKey):
            requested = _get_key_value(plan, key)
            value = handling.value
            used = value(plan, requested) if callable(value) else value
            if used != requested:
                yield KeyChange(key, requested, used, handling.reason)


def list_backend_overrides(plan: Plan) -> tuple[KeyChange, ...]:
    """Return the differences between `plan` and `apply_backend_overrides(plan)`."""
    overridden = apply_backend_overrides(plan)
    changes = (
        KeyChange(key, _get_key_value(plan, key), _get_key_value(overridden, key), handling.reason)
        for key, handling in _iter_handlings(plan)
        if isinstance(handling, OverriddenKey)
    )
    return tuple(change for change in changes if change.planned != change.used)


def iter_gloo_changes(plan: Plan, backend: str | None) -> Iterator[KeyChange]:
    """Yield the changes that predict as TCP what a GPU run sends over Gloo."""
    sync = plan.synchronization
    cluster = plan.cluster
    parallelism = plan.parallelism
    has_nccl = backend != "gloo" and not sync.exchanges_in_background and sync.centre == "servers"
    if has_nccl and not sync.uses_servers:
        return
    worker_size = plan.world_size // (sync.workers or parallelism.data)
    nccl_size = max(worker_size, parallelism.tensor * parallelism.expert) if has_nccl else 1
    network = cluster.network if cluster.nodes > 1 or sync.dedicated_servers else None
    if cluster.gpus_per_node > 1 and not (has_nccl and network and sync.has_central_servers):
        if nccl_size > 1 or (has_nccl and sync.sum_on != "host"):
            yield KeyChange("cluster.fabric", cluster.fabric, cluster.fabric, _NCCL_IN_NODE)
        else:
            unset = dict.fromkeys(("nvlink_domain", "peer_to_peer", "topology_file"))
            yield from _iter_changes(
                plan, "cluster", {"fabric": "loopback", **unset}, _GLOO_IN_NODE
            )
            if cluster.topology_file:  # which gave the size of a node
                yield KeyChange("cluster.gpus_per_node", None, cluster.gpus_per_node, "")
    if network is None:
        return
    link = get_link(network.link)
    spans_nodes = nccl_size > cluster.gpus_per_node
    tcp_links = (each for each in (link, *map(get_link, link_names())) if each.uses_sockets)
    tcp = min(tcp_links, key=lambda each: abs(each.bandwidth - link.bandwidth))
    keeps_link = spans_nodes and sync.has_central_servers and not cluster.sites
    if keeps_link or (sync.bandwidth or 0) > tcp.socket_rate:
        rate = min(sync.bandwidth or network.bandwidth or link.bandwidth, tcp.socket_rate)
        used = format_quantity(rate, "B/s")
        yield KeyChange("synchronization.bandwidth", sync.bandwidth, used, _GLOO_RATE)
    if not keeps_link:
        reason = "Gloo uses TCP on one NIC"
        if spans_nodes:
            reason += "; NCCL between nodes is predicted so too"
        unset = dict.fromkeys(("sockets", "queue_pairs", "window", "bus_bandwidth", "ring_step"))
        nic = {"link": tcp.name, "nics_per_node": 1, **unset}
        yield from _iter_changes(plan, "cluster.network", nic, reason)


def iter_nccl_removals(plan: Plan | CollectivePlan) -> Iterator[KeyChange]:
    """Yield the changes that remove NCCL's settings from a job that does not use NCCL."""
    variables = build_nccl_variables(plan.cluster, "", {})
    for key in filter(plan.is_written, _NCCL_KEYS):
        without_key = plan.replace({key: None})
        if build_nccl_variables(without_key.cluster, "", {}) != variables:
            yield KeyChange(key, _get_key_value(plan, key), None, "only NCCL has this setting")


def list_hardware_values(plan: Plan) -> dict[str, Any]:
    """Return the value of each `HardwareKey` in the tables that a plan has."""
    network = plan.cluster.network
    keys = [key for key, handling in KEY_HANDLING.items() if isinstance(handling, HardwareKey)]
    if plan.cluster.slowdowns is None:
        keys = [key for key in keys if not key.startswith("cluster.slowdowns.")]
    if network is None or plan.cluster.nodes == 1:
        keys = [key for key in keys if not key.startswith("cluster.network.")]
    elif not get_link(network.link).uses_sockets:
        keys.remove(WINDOW_KEY)  # NCCL_BUFFSIZE, whereas TCP's window is the kernel's
    return {key: _get_key_value(plan, key) for key in keys}


def _iter_changes(
    plan: Plan, table: str, values: Mapping[str, Any], why: str
) -> Iterator[KeyChange]:
    for name, used in values.items():
        if (planned := _get_key_value(plan, key := f"{table}.{name}")) != used:
            yield KeyChange(key, planned, used, why)


def format_key_changes(
    changes: Sequence[KeyChange], scope: str = "both the run and the prediction"
) -> list[str]:
    """Format report lines for changed keys; empty if the plan ran as written."""
    header = [f"changed in {scope}:"] if changes else []
    return [*header, *(f"  {change}" for change in changes)]


def unsupported_key_issues(plan: Plan) -> Iterator[PlanIssue]:
    """Yield an issue for each `RejectedKey` that is set and each unsupported value."""
    for key, handling in _iter_handlings(plan):
        if not isinstance(handling, ExecutedKey | RejectedKey):
            continue
        if isinstance(handling, ExecutedKey) and not handling.allowed_values:
            continue
        for full_key, section, name in _locate_key(plan, key):
            value = getattr(section, name)
            if value is None or value == type(section).model_fields[name].default:
                continue
            if isinstance(handling, RejectedKey):
                problem = f"{handling.feature} {UNSUPPORTED_MESSAGE}"
                yield PlanIssue(full_key, problem, "remove it")
            elif value not in handling.allowed_values:
                allowed = ", ".join(map(str, handling.allowed_values))
                problem = f"{name} = {toml_value(value)} {UNSUPPORTED_MESSAGE}"
                yield PlanIssue(full_key, problem, f"allowed: {allowed}")


def _iter_handlings(plan: Plan) -> Iterator[tuple[str, KeyHandling]]:
    """Yield the items of `KEY_HANDLING`, except those of a `[rollout]` that the plan lacks."""
    for key, handling in KEY_HANDLING.items():
        if plan.rollout is not None or not key.startswith("rollout."):
            yield key, handling


def _locate_key(plan: PlanFile, key: str) -> Iterator[tuple[str, Any, str]]:
    """Yield `(full key, section, attribute)` for a dotted key, once per TOML array element."""
    *path, name = key.split(".")
    section: Any = plan
    for attribute in path:
        section = getattr(section, attribute)
    if isinstance(section, tuple | list):
        for index, array_section in enumerate(section):
            yield f"{'.'.join(path)}[{index}].{name}", array_section, name
    else:
        yield key, section, name


def _get_key_value(plan: PlanFile, key: str) -> Any:
    ((_, section, name),) = _locate_key(plan, key)
    return getattr(section, name)
