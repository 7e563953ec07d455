"""The plan changes that can save GPU memory, as far as a training library has options for them.

A ladder is one setting at increasing strength, such as ever smaller micro-batches. Each rung is a
mapping of plan overrides. OOM advice and the layout search both read these ladders.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from rehearsal.models.fine_tuning.quantization import BITSANDBYTES_FORMATS
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS
from rehearsal.simulator.memory.quantized_loading import (
    HOST_LOADING_KEY,
    find_loading_oom,
    spell_host_loading,
)
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.libraries.pytorch_pipeline_limits import (
    RECOMPUTE_PER_WEIGHT,
    splits_backward,
)
from rehearsal.simulator.planning.libraries.registry import TOOLS, resolve_library
from rehearsal.simulator.planning.model_setup.model_builder import materializes_attention_scores
from rehearsal.simulator.planning.model_setup.moe_implementation import has_experts
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.post_training.objectives import has_reference
from rehearsal.simulator.planning.precision.low_precision import supports_precision
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.timing.attention_choice import has_kernel_limits
from rehearsal.topologies.hardware import FULL_PRECISIONS

Change = Mapping[str, Any]
Ladder = list[Change]

TRAINING_KEYS = frozenset(
    {
        *("model.lora_rank", "model.quantization", "model.sequence_length"),
        "model.quantize_experts",
        *("training.optimizer", "training.precision", "rollout.max_response_length"),
    }
)
"""Keys that change what is learned, and not only how it is computed."""
LOSS_KEYS = frozenset({"model.kernels", "model.fused_loss"})
"""The two ways to fuse the loss."""
KERNEL_KEYS = LOSS_KEYS | {"model.attention", "training.reference_model", "batch.padding"}
"""Keys that save memory by running other or fewer kernels, which may speed up any layout."""
SAVER_KEYS = KERNEL_KEYS | {
    *("parallelism.reshard", "parallelism.reduce_each", "training.expandable_segments"),
    *("batch.evaluation", "batch.max_tokens", HOST_LOADING_KEY),
    *("training.offload", "training.offload_fraction"),
    *("training.offload_activations", "training.offload_parameters"),
    *("rollout.sleep", "rollout.offload", "rollout.memory_fraction"),
}
"""Keys that save memory, and change neither the layout nor what is learned."""
_LORA_RANK = 16
_FACTORS = (2, 4, 8)
_MIN_SEQUENCE_LENGTH = 256


class MemorySavers:
    """Lists the ladders of a plan under one training library, which need not be its own.

    `plan` has no automatic choices; `resolved` is the job that ran out of memory.
    """

    def __init__(self, plan: Plan, resolved: ResolvedPlan, library: str | None) -> None:
        """Look up the library's options; without a library, every plan key is one."""
        self._plan = plan
        self._resolved = resolved
        self._library = resolve_library(library, plan.training.tool) if library else None
        self._is_own_library = library == plan.training.library
        self._options = self._library.get_memory_options(plan) if self._library else None
        # An optimizer that steps in the backward pass rules out gradient accumulation.
        self._accumulating = (
            {"training.optimizer_in_backward": False} if plan.training.optimizer_in_backward else {}
        )
        conflicts = self._library.support.conflicts if self._library else ()
        self._has_torch_pipeline = (
            plan.parallelism.pipeline > 1 and RECOMPUTE_PER_WEIGHT in conflicts
        )
        # PyTorch can neither checkpoint nor reshard while it splits the backward pass.
        self._unsplit: dict[str, Any] = {}
        if self._has_torch_pipeline and splits_backward(plan.parallelism):
            self._unsplit["parallelism.schedule"] = "1f1b"
            if plan.is_written("parallelism.stages"):  # their number depends on the schedule
                self._unsplit["parallelism.stages"] = None
        self.alternatives = self._options.alternatives if self._options else ()

    def _supported(self, ladders: Iterable[Iterable[Change]]) -> list[Ladder]:
        """Return the non-empty ladders, each with the rungs that the library has options for."""
        rungs = (list(filter(self._has_options, ladder)) for ladder in ladders)
        return [ladder for ladder in rungs if ladder]

    def _has_options(self, change: Change) -> bool:
        # The other keys of a rung are what its first one requires.
        key, value = next(iter(change.items()))
        return self._options is None or self._options.has_option(key, value)

    def list_adjustments(self) -> list[Ladder]:
        """Return the ladders that keep the layout, from the least to the most costly in time."""
        return self._supported(self._iter_adjustments())

    def _iter_adjustments(self) -> Iterator[Iterable[Change]]:
        plan = self._plan
        model = self._resolved.built_model
        parallelism = plan.parallelism
        shape = model.shape
        if find_loading_oom(self._resolved) and spell_host_loading(self._resolved):
            yield [{HOST_LOADING_KEY: True}]
        size = plan.batch.evaluation or 1
        yield [{"batch.evaluation": size >> shift} for shift in range(1, size.bit_length())]
        # vLLM's sleep mode refuses expandable segments.
        if not (plan.training.expandable_segments or plan.rollout):
            yield [{"training.expandable_segments": True}]
        if shape and not shape.is_classifier and not shape.has_liger:
            liger = {"model.kernels": "liger"}
            has_liger = plan.model.kernels in HF_KERNELS and shape.family == "llama"
            if has_liger and self._has_options(liger):
                yield [liger]
            elif not shape.has_fused_loss:
                yield [{"model.fused_loss": True}]
        if plan.training.objective == "dpo" and has_reference(plan.training):
            yield [{"training.reference_model": "precomputed"}]
        if shape and shape.attention == "materialized" and self._can_fuse_attention():
            yield [{"model.attention": "flash"}]
        if parallelism.tensor > 1 and not parallelism.sequence and self._library:
            yield [{"parallelism.sequence": True}]
        if not parallelism.reshard:
            yield [{"parallelism.reshard": True, **self._unsplit}]
        if parallelism.zero and parallelism.shard != parallelism.num_replicas:
            yield [{"parallelism.shard": parallelism.num_replicas}]
        if self._defers_gradient_reduction() and not self._has_torch_pipeline:
            yield [{"parallelism.reduce_each": True}]
        yield self._list_smaller_micro_batches()
        yield [
            {"parallelism.recompute": mode, **self._unsplit}
            for mode in self._iter_recompute_modes()
        ]

    def _list_smaller_micro_batches(self) -> Ladder:
        micro = self._resolved.batch.micro
        per_replica = self._plan.batch.global_ // self._plan.parallelism.data
        if self._plan.batch.balance == "time":  # replicas need not have equal shares
            per_replica = self._plan.batch.global_
        sizes = {1, *(micro >> shift for shift in range(1, micro.bit_length()))} - {micro}
        return [
            {"batch.micro": n, **self._accumulating}
            for n in sorted(sizes, reverse=True)
            if per_replica % n == 0
        ]

    def _can_fuse_attention(self) -> bool:
        """Return whether the model's code has a fused attention that a setting could select."""
        model = self._resolved.built_model
        if model.shape and model.shape.modeling and not model.shape.modeling.has_sdpa:
            return not has_kernel_limits(self._resolved.source, model)
        return True

    def _defers_gradient_reduction(self) -> bool:
        """Return whether unsharded gradients accumulate, now or after the switch of library."""
        plan = self._plan
        if self._library and not self._is_own_library:
            return self._library.get_defaults(dict(plan)).get("parallelism.reduce_each") is False
        return plan.parallelism.zero > 1 and plan.parallelism.reduce_each is False

    def _iter_recompute_modes(self) -> Iterator[str]:
        current = self._plan.parallelism.recompute
        if current == "none" and materializes_attention_scores(self._resolved.built_model):
            yield "selective"
        if (
            current == "none"
            and self._library
            and "operators" in self._library.support.recompute_modes
        ):
            yield "operators"
        if current != "full":
            yield "full"

    def list_zero_stages(self) -> Ladder:
        """Return the higher ZeRO stages."""
        parallelism = self._plan.parallelism
        lowest = parallelism.zero + 1 if self._is_own_library else max(parallelism.zero, 1)
        highest = 1 if parallelism.pipeline > 1 and self._library else 3
        stages = range(lowest, highest + 1) if parallelism.num_replicas > 1 else ()
        ladders = self._supported([[{"parallelism.zero": stage} for stage in stages]])
        return ladders[0] if ladders else []

    def list_full_shardings(self) -> Ladder:
        """Return ZeRO-3 over all GPUs and within each node (HSDP, hpZ), if it is a higher stage."""
        layout = self._plan.parallelism
        zero_3 = {"parallelism.zero": 3}
        if zero_3 not in self.list_zero_stages():
            return []
        size = self._resolved.built_cluster.gpus_per_node // layout.tensor
        in_node = {"parallelism.shard": size}
        is_hybrid = 1 < size < layout.num_replicas and self._has_options(in_node)
        return [zero_3, zero_3 | in_node] if is_hybrid else [zero_3]

    def list_parallel_sizes(self) -> list[Ladder]:
        """Return a ladder for each of TP, PP, CP and EP, which take GPUs from data parallelism."""
        parallelism = self._plan.parallelism
        max_tp_size = self._resolved.built_cluster.gpus_per_node
        axes = ["tensor", "pipeline", "context"]
        if has_experts(self._resolved.built_model):
            axes.append("expert")
        return self._supported(
            [
                self._scale_axis(axis, factor)
                for factor in _FACTORS
                if parallelism.data % factor == 0
                and (axis != "tensor" or parallelism.tensor * factor <= max_tp_size)
            ]
            for axis in axes
        )

    def _scale_axis(self, axis: str, factor: int) -> Change:
        """Return the change that multiplies a parallel size, with what else that needs."""
        parallelism = self._plan.parallelism
        change: dict[str, Any] = {f"parallelism.{axis}": getattr(parallelism, axis) * factor}
        num_blocks = self._resolved.built_model.num_blocks
        if axis == "pipeline" and num_blocks % (parallelism.num_stages * factor):
            change["parallelism.balance"] = "time"
        sequence = {"parallelism.sequence": True}
        if axis == "tensor" and self._plan.training.tool and self._has_options(sequence):
            change |= {} if parallelism.sequence else sequence  # MoE layers need it
        if axis == "context" and self._library:
            methods = self._library.support.context_methods
            if parallelism.context_method not in methods:
                change["parallelism.context_method"] = methods[0]
        return change | self._accumulating

    def list_offloads(self) -> Ladder:
        """Return the offloads to host memory, each with the ZeRO stage that it needs."""
        if self._resolved.built_cluster.device.shares_host_memory:
            return []
        training = self._plan.training
        zero = self._plan.parallelism.zero
        has_replicas = self._plan.parallelism.num_replicas > 1
        can_shard = has_replicas or (self._options and self._options.offloads_on_one_gpu)
        activations: dict[str, Any] = {"training.offload_activations": True}
        if training.tool and self._plan.parallelism.recompute != "full":
            activations["parallelism.recompute"] = "full"  # most tools offload only checkpoints
        changes: Ladder = [] if training.offload_activations else [activations]
        stages = [zero] if zero or not self._library else []
        stages += [s for s in (2, 3) if s > zero and can_shard]

        def at_stage(key: str, stage: int) -> Change:
            return {key: True} | ({} if stage == zero else {"parallelism.zero": stage})

        if not training.has_cpu_optimizer:
            changes += [at_stage("training.offload", stage) for stage in stages]
        elif training.offload_fraction < 1:
            changes.append({"training.offload_fraction": 1.0})
        if not training.offload_parameters and 3 in stages:
            changes.append(at_stage("training.offload_parameters", 3))
        ladders = self._supported([changes])
        return ladders[0] if ladders else []

    def list_training_changes(self) -> list[Ladder]:
        """Return the ladders that change the training: dtypes, LoRA, QLoRA and shorter samples."""
        return self._supported(self._iter_training_changes())

    def _iter_training_changes(self) -> Iterator[Ladder]:
        plan = self._plan
        shape = self._resolved.built_model.shape
        if plan.training.precision in FULL_PRECISIONS:
            devices = count_nodes_by_device(plan.cluster)
            has_bf16 = all(supports_precision(device, "bf16") for device, _ in devices)
            yield [{"training.precision": "bf16" if has_bf16 else "fp16"}]
        if plan.training.optimizer == "adam" and not plan.model.lora_rank:
            yield [{"training.optimizer": name} for name in ("adam-bf16", "adam-8bit")]
        if shape is None:
            return
        yield list(self._iter_adapters())
        yield self._list_shorter_samples()

    def _iter_adapters(self) -> Iterator[Change]:
        """Yield LoRA and QLoRA, with what the tool changes along with them."""
        model = self._plan.model
        tool = TOOLS.get(self._plan.training.tool or "")
        lora: dict[str, Any] = {}
        if not model.lora_rank:
            lora["model.lora_rank"] = _LORA_RANK
            if tool and self._library and self._library.lora_library:
                lora["training.library"] = self._library.lora_library
            if tool and tool.finetuning.has_peft_targets:  # the advice names the targets
                lora["model.lora_targets"] = "all"
            yield lora
        quantized: dict[str, Any] = {"model.quantization": "nf4"}
        if tool and tool.finetuning.has_double_quantization:
            quantized["model.double_quantization"] = True
        if model.quantization in {None, "none", "int8"} and self._has_options(quantized):
            lora = lora | quantized
            yield lora
        experts = {"model.quantize_experts": True}
        is_quantized = model.quantization in BITSANDBYTES_FORMATS or "model.quantization" in lora
        if is_quantized and has_experts(self._resolved.built_model) and self._has_options(experts):
            yield lora | experts

    def _list_shorter_samples(self) -> Ladder:
        shape = self._resolved.built_model.shape
        assert shape is not None
        lengths = (shape.sequence_length // factor for factor in _FACTORS)
        return [{"model.sequence_length": n} for n in lengths if n >= _MIN_SEQUENCE_LENGTH]
