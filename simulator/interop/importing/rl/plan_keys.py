"""Set the plan keys that the RL tools share: samples, lengths, token budget and trainer."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.importing.finetuning.model import read_model
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_float, parse_int
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults

NOTE_NO_KL_TERM = "the job has no KL term"
REASON_NO_OLD_POLICY = "the job skips the old policy's log-probabilities, but the plan counts them"
PRECISIONS = {"bfloat16": "bf16", "float16": "fp16", "float32": "fp32"}
_DEFAULT_PROMPT_LENGTH = 128  # tokens, as in the common data sets of math problems
_MAX_TO_MEAN_RATIO = 4


def read_step_size(options: ToolOptions) -> tuple[int, int]:
    """Set the prompts of an RL step and the responses to each, and return both."""
    num_prompts = options.get_count("rollout.prompts")
    group_size = options.get_count("rollout.samples_per_prompt")
    options.builder.set("rollout.prompts", num_prompts)
    options.builder.set("rollout.samples_per_prompt", group_size)
    return num_prompts, group_size


def read_lengths(options: ToolOptions) -> None:
    """Set the longest response from the job's limits, and guess the mean lengths unless set."""
    builder = options.builder
    key = "rollout.max_response_length"
    prompt_limit = options.get_int("prompt_limit")
    sample_limit = options.get_int("sample_limit")
    if sample_limit and (prompt_limit or sample_limit) >= sample_limit - 1:
        # The limit of a whole sample says little about the prompts, unless it is short.
        is_short = sample_limit < _MAX_TO_MEAN_RATIO * _DEFAULT_PROMPT_LENGTH
        prompt_limit = sample_limit if is_short else None
    prompt_length = _guess_prompt_length(prompt_limit, builder)
    if sample_limit:
        limit = min(options.get_int(key) or sample_limit, sample_limit - prompt_length)
        builder.set(key, limit, f"a sample has at most {sample_limit} tokens")
        prompt_limit = min(prompt_limit or sample_limit, sample_limit - limit)
    else:
        builder.set_default(key, options.get_count(key), "")
    builder.max_prompt_length = prompt_limit if prompt_limit and prompt_limit > 0 else None
    _guess_response_length(builder)


def _guess_prompt_length(max_length: int | None, builder: PlanBuilder) -> int:
    """Guess the mean prompt length unless it is set, and return it."""
    if max_length:
        remark = f"a quarter of the limit of {max_length}; the mean depends on the data"
        builder.guess("rollout.prompt_length", max(max_length // _MAX_TO_MEAN_RATIO, 1), remark)
    builder.guess("rollout.prompt_length", _DEFAULT_PROMPT_LENGTH, "the job does not state it")
    return round(parse_float(builder.values["rollout.prompt_length"]) or 1)


def _guess_response_length(builder: PlanBuilder) -> None:
    """Guess the mean response length from its limit, unless lengths are set."""
    if "rollout.lengths_file" not in builder.values:
        limit = builder.get_int("rollout.max_response_length")
        remark = (
            f"a quarter of the limit of {limit}; only a run shows the mean, which sets the time"
        )
        builder.guess("rollout.response_length", max(limit // _MAX_TO_MEAN_RATIO, 1), remark)


def set_reference(options: ToolOptions, *, has_kl_term: bool) -> None:
    """Set whether a reference model runs, unless both the job and its tool's default have one."""
    if not has_kl_term:
        options.builder.set("training.reference_model", False, NOTE_NO_KL_TERM)
    elif not options.tool.has_default_reference:
        options.builder.set("training.reference_model", True, "for the job's KL term")


def guess_oversampling(ratio: float, builder: PlanBuilder) -> None:
    """Guess dynamic sampling's prompts per trained prompt, from those of one generation batch."""
    remark = "one generation batch per step; dynamic sampling may need several"
    builder.guess("rollout.oversampling", max(ratio, 1.0), remark)


def read_token_budget(options: ToolOptions, num_gpus: int) -> bool:
    """Set the token budget of dynamic micro-batches; return whether the plan has one.

    Args:
        num_gpus: The GPUs whose budgets add up to that of a micro-batch.
    """
    builder = options.builder
    key = "batch.max_tokens"
    options.get_raw(key)  # mark as read: it has no effect on other micro-batches
    if options.get_bool("dynamic_batches") and "batch.micro" not in builder.user_keys:
        builder.set(key, options.get_count(key) * num_gpus)
    if key in builder.values:
        builder.unset("batch.micro")
    return key in builder.values


def read_offload(options: ToolOptions, *always: str) -> None:
    """Set the states that move to the host between phases, by an option or `always`."""
    states = ("weights", "optimizer", "reference")
    moved = [s for s in states if options.get_bool(f"rollout.offload={s}") or s in always]
    options.builder.set("rollout.offload", moved)


def warn_about_passes(options: ToolOptions) -> None:
    """Warn if the job runs more or fewer passes over a sample than a plan does."""
    reason = "the plan trains on each sample once, so it underestimates the update phase"
    options.warn_if_above_one("epochs", reason)
    options.warn_if_above_one("turns", "each sample is modelled as one turn")
    if options.get_bool("skips_old_policy"):
        options.builder.warn(options.describe("skips_old_policy"), REASON_NO_OLD_POLICY)


def read_policy(options: Mapping[str, Any], files: JobFiles, builder: PlanBuilder) -> None:
    """Fill in `[model]` from options with Hugging Face Trainer's names."""
    builder.may_resize = False
    has_lora = parse_int(options.get("lora_rank") or 0) != 0
    settings = TrackedSettings({**options, "use_lora": has_lora})
    read_model(settings, FinetuningDefaults(), files, builder)
    if builder.values.get("model.kernels") == "liger":
        builder.set("model.fused_loss", False, "Liger's cross-entropy gives no log-probabilities")


def set_fsdp_trainer(version: int, builder: PlanBuilder) -> None:
    """Set the keys of a trainer that runs an fp32 model under FSDP's mixed precision."""
    builder.set("training.library", "hf-fsdp")
    builder.set("parallelism.zero", 3)
    builder.set("parallelism.fsdp_version", version)
    builder.set("training.gradient_precision", "fp32")
    builder.set("training.foreach", True)
    builder.set("training.parameter_precision", "fp32")
