"""Read an OmegaConf config: resolve its interpolations, and report its unused settings."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_CONVERGENCE,
    REASON_DATA_LOADING,
    REASON_LAUNCHER,
    REASON_NEGLIGIBLE,
    REASON_OUTSIDE_STEP,
    REASON_UNRECOGNIZED,
    PlanBuilder,
    find_reason,
)
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_float, parse_int

_INNERMOST_INTERPOLATION = re.compile(r"\$\{(?:([\w.]+):)?([^${}]*)\}")
_MAX_SUBSTITUTIONS = 32  # per value, so that cyclic references terminate
_MAX_VALUE_LENGTH = 1000

_UNMODELLED_PATTERNS: Mapping[str, str] = {
    "reward models, tools and further turns are not modelled": (
        "reward_model.enable *.reward_model.enable *multi_turn.enable env.reward_model.enabled"
        " env.should_use_nemo_gym"
    ),
    "quantized or speculative generation is modelled in 16 bits, token by token": (
        "*rollout.quantization *mtp.enable_rollout *speculative_config.method policy.draft.enabled"
    ),
    "moving states to the host between phases is only counted if memory requires it": (
        "*.actor.fsdp_config.*_offload *.actor.megatron.*_offload *offload_optimizer_for_logprob"
    ),
    "these kernels are not modelled, and need less memory": "*tiled_mlp.enabled",
}
_HARMLESS_PATTERNS: Mapping[str, str] = {
    REASON_CONVERGENCE: (
        "*optim.* *optimizer.* *scheduler* algorithm.* loss_fn.* *clip* *kl_* *entropy_coeff *seed"
        " *loss_agg* *policy_loss* *temperature *top_[pk] *alpha *dropout *shuffle *do_sample"
        " *warmup *epochs *_coeff *_coef *_init* *max_position_embeddings *router_replay* *pdrop"
    ),
    REASON_DATA_LOADING: "data.* *tokenizer* *template*",
    REASON_OUTSIDE_STEP: (
        "trainer.* logger.* *checkpoint.* checkpointing.* *val_* *profiler* *test_freq *log_stats"
        " *dist_checkpointing* *trace*"
    ),
    "rewards are assumed to take no time": "*reward* env.*",
    "scoring passes and the critic get the layout and micro-batches of the policy's update": (
        "*.ref.* critic.* value.* *log_prob_* *logprob_*"
    ),
    REASON_LAUNCHER: (
        "ray_* hydra.* *timeout *trust_remote_code *use_shm *load_format *mbridge *load_weight"
        " *hybrid_engine *external_lib *adapter_path"
    ),
    REASON_NEGLIGIBLE: (
        "*rollout.name *rollout.mode *chunked_prefill *max_num_batched_tokens *max_model_len"
        " *free_cache_engine *calculate_log_probs *layered_summon *bucket_megabytes *_fusion"
        " *use_torch_compile *entropy_checkpointing *entropy_from_logits* *forward_prefetch"
        " *wrap_policy* *router_dtype *use_orig_params *recompute_method *recompute_num_layers"
        " *persist_layer_norm *deallocate_pipeline_outputs *moe_grouped_gemm *.impl_backend"
        " *moe_token_dispatcher_type *multi_turn.*"
    ),
}
"""Space-separated glob patterns of option names, by the reason to ignore them."""


class OmegaConfSettings(TrackedSettings):
    """The dotted settings of verl or NeMo-RL, with `${...}` resolved.

    Args:
        config: The values of a config file or a log, most of which are defaults.
        overrides: The values of the command line, or others that the user chose.
    """

    def __init__(self, config: Mapping[str, Any], overrides: Mapping[str, Any]) -> None:
        values = {**config, **overrides}
        resolved = {name: _resolve(name, values) for name in values}
        super().__init__(resolved, config.keys() - overrides.keys())

    def get_count(self, name: str, builder: PlanBuilder, default: int | None = None) -> int:
        """Return a setting as a positive integer.

        Records a plan error if the value is below 1, or if it is missing and has no default.
        """
        count, stated = self.get_int(name), parse_int(self.values.get(name))
        if count is None and (stated is not None or default is None):
            problem = "is missing or unknown" if stated is None else f"is {stated}"
            builder.issues.append(PlanIssue(name, problem, "allowed: an integer of at least 1"))
        return count or default or 1

    def report(self, builder: PlanBuilder) -> None:
        """Record the settings that were not read, with a warning for those that may matter."""
        self.report_unused(builder, _report_setting)


def _resolve(name: str, values: Mapping[str, Any]) -> Any:
    """Return a value with its interpolations replaced, as far as they are known."""
    value = values[name]
    if not isinstance(value, str):
        return value
    text = _make_references_absolute(value.strip("'\""), name)
    for _ in range(_MAX_SUBSTITUTIONS):
        match = _INNERMOST_INTERPOLATION.search(text[:_MAX_VALUE_LENGTH])
        result = match and _evaluate(match[1], match[2], values)
        if match is None or result is None:
            break
        text = text[: match.start()] + result + text[match.end() :]
    return text


def _make_references_absolute(text: str, name: str) -> str:
    """Rewrite relative references, such as `${.a}` and `${..b}`, in the value of `name`."""
    path = name.split(".")
    return re.sub(
        r"\$\{(\.+)", lambda dots: "${" + "".join(f"{p}." for p in path[: -len(dots[1])]), text
    )


def _evaluate(resolver: str | None, arguments: str, values: Mapping[str, Any]) -> str | None:
    first, _, second = (part.strip() for part in arguments.partition(","))
    if resolver in {None, "oc.select"}:
        if first in values:
            return _make_references_absolute(str(values[first]), first)
        return second or None
    a, b = parse_float(first), parse_float(second)
    if a is None or b is None:
        return None
    results = {"add": a + b, "mul": a * b, "max": max(a, b), "div": b and a / b}
    return f"{results[resolver]:.15g}" if resolver in results else None


def _report_setting(name: str, line: str, builder: PlanBuilder, *, is_printed: bool) -> None:
    is_off = line.lower().endswith(("= false", "= 0"))
    if (reason := find_reason(name, _UNMODELLED_PATTERNS)) and not is_off:
        builder.warn(line, reason)
    elif is_printed:
        return
    elif reason := find_reason(name, _HARMLESS_PATTERNS):
        builder.ignore(line, reason)
    elif is_off:
        builder.ignore(line, "switched off")
    else:
        builder.warn(line, REASON_UNRECOGNIZED)
