"""The settings with which an exported Transformers script runs a trainer of TRL.

Source: TRL 1.20, `SFTConfig` and `DPOConfig`; transformers 5.27, `TrainingArguments`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


def uses_trl(plan: ResolvedPlan) -> bool:
    """Return whether a plan has a loss that only TRL computes: DPO, or a fused one in torch."""
    is_fused_by_trl = plan.model.fused_loss and plan.model.kernels not in {"liger", "compiled"}
    return plan.training.objective == "dpo" or bool(is_fused_by_trl)


def build_trl_settings(job: ExportJob, script: Mapping[str, Any]) -> dict[str, Any]:
    """Return the trainer's method and arguments, given the script's other settings."""
    training = job.plan.training
    if job.model.shape is None:  # the model is already rejected
        return {}
    if script["model_class"] not in {"AutoModelForCausalLM", "AutoModelForImageTextToText"}:
        job.reject("model.fused_loss", "TRL fuses only the loss of a causal language model")
    job.add_note("It trains with TRL 1.20.")
    job.require("parallelism.tensor", 1)
    job.require("parallelism.context", 1)
    if training.ema:
        job.reject("training.ema", "TRL's trainers keep no moving average")

    # The trainer replaces the script's loop, so it gets the same settings as its own arguments.
    padding = script["lengths"].get("padding")
    # Only with `bf16`, TRL keeps the adapters of a quantized model in bf16.
    is_qlora = script["quantization"] and job.plan.model.adapter_precision in {None, "base"}
    precision = "bf16" if is_qlora and training.precision == "bf16" else script["mixed_precision"]
    arguments = {
        "per_device_train_batch_size": script["micro_batch_size"],
        "gradient_accumulation_steps": script["gradient_accumulation_steps"],
        "max_length": script["sequence_length"],
        # TRL pads to the longest sample. A multiple of the limit pads every batch to that limit.
        "pad_to_multiple_of": script["sequence_length"] if padding == "max-length" else None,
        "padding_free": padding == "none",
        "bf16": precision == "bf16",
        "fp16": precision == "fp16",
        "tf32": script["tf32"] or None,
        "gradient_checkpointing": bool(script["gradient_checkpointing"]),
        "gradient_checkpointing_kwargs": script["gradient_checkpointing"] or None,
        "activation_offloading": bool(script["offload_activations"]),
        "use_liger_kernel": bool(script["liger"]),
        "torch_compile": script["compile"],
        "learning_rate": _get_learning_rate(script),
        "use_cpu": job.plan.built_cluster.device.is_cpu,
        "save_strategy": "no",
        "report_to": "none",
        **{f"ddp_{name}": value for name, value in script["ddp"].items()},
    }
    if fsdp := script["fsdp"]:
        names = ("fsdp_version", "reshard_after_forward", "cpu_offload")
        accumulation = {"sync_each_batch": script["sync_each_batch"]}
        arguments |= {
            "fsdp": True,
            "fsdp_config": {name: fsdp[name] for name in names},
            "accelerator_config": {"gradient_accumulation_kwargs": accumulation},
        }
    if size := job.plan.batch.evaluation:
        arguments["per_device_eval_batch_size"] = size
    if training.reference_model == "precomputed":
        arguments["precompute_ref_log_probs"] = True
    return {"method": "DPO" if training.objective == "dpo" else "SFT", "arguments": arguments}


def _get_learning_rate(script: Mapping[str, Any]) -> float:
    """Return the optimizer's own rate, as the Trainer rejects another one in DeepSpeed's config."""
    optimizer = script["optimizer"] or script["deepspeed"].get("optimizer", {}).get("params", {})
    return float(optimizer.get("lr", 0.0))
