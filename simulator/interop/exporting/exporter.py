"""Export a plan as a launch script or configuration file."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from rehearsal.models.fine_tuning.quantization import find_dequantization
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.exporting import (
    accelerate,
    deepspeed,
    megatron,
    torchtitan,
    torchtitan_recipe,
    transformers_script,
    verl,
)
from rehearsal.simulator.interop.exporting.export_job import (
    DESCRIPTIVE_KEYS,
    ExportJob,
    differs_from_default,
    get_plan_value,
    list_uneven_microbatches,
)
from rehearsal.simulator.interop.exporting.lost_keys import (
    PlanValues,
    find_lost_on_import,
    find_unread_values,
)
from rehearsal.simulator.interop.exporting.nccl_algorithm import choose_nccl_algorithm
from rehearsal.simulator.interop.exporting.objective import (
    OBJECTIVE_KEYS,
    TRL_FORMATS,
    check_objective,
    refuse_rollout,
)
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import describe_release_padding
from rehearsal.simulator.memory.nccl_buffers import check_window
from rehearsal.simulator.memory.quantized_loading import (
    HOST_LOADING_KEY,
    find_loading_oom,
    shards_after_loading,
    spell_host_loading,
)
from rehearsal.simulator.planning.libraries.layout_support_check import LAYOUT_FEATURES
from rehearsal.simulator.planning.libraries.plan_defaults import (
    check_library_support,
    library_defaults,
    list_job_keys,
)
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS, find_backend
from rehearsal.simulator.planning.libraries.tools.verl import FSDP_LIBRARY, MEGATRON_LIBRARY, VERL
from rehearsal.simulator.planning.model_setup.model_builder import TEXT_ONLY
from rehearsal.simulator.planning.model_setup.moe_implementation import has_experts
from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.post_training.rollout_layout import get_token_budget
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.batch_balance import BATCH_BALANCE_KEY
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.planning.variants import with_fixed_sizes
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.unused_keys import find_unused_keys

_TRANSFORMERS_GROUPED_GEMMS = {
    "torch": 'Load the model with experts_implementation="grouped_mm" (transformers 5).',
    "loop": 'With transformers 5, load the model with experts_implementation="eager".',
    "triton": "Replace the experts with a Triton kernel in your code, such as Liger's.",
}


class _ExportFormat(NamedTuple):
    """An output format of `export_plan`.

    Fields:
        render: Returns the file's text, and adds errors to `job.issues`.
        supported_keys: The plan keys that it can express, besides `_COMMON_KEYS`.
        file_name: The name under which the importer reads it; empty for a Python script.
        carried_keys: Plan keys that keep their value when exporting from another library, instead
            of taking the target's default.
        is_script: Whether it launches the job, and so can have a Slurm header.
        grouped_gemms: The values of `training.grouped_gemm` that it can run, each with any note.
    """

    render: Callable[[ExportJob], str]
    supported_keys: tuple[str, ...]
    file_name: str = ""
    carried_keys: tuple[str, ...] = ()
    is_script: bool = False
    grouped_gemms: Mapping[str, str] = _TRANSFORMERS_GROUPED_GEMMS


_GRADIENT_KEYS = ("synchronization.overlap", "training.gradient_precision")
_FORMATS: Mapping[str, _ExportFormat] = {
    "megatron-lm": _ExportFormat(
        megatron.render,
        megatron.SUPPORTED_KEYS,
        "job.sh",
        carried_keys=(*_GRADIENT_KEYS, "parallelism.overlap_gather"),
        is_script=True,
        grouped_gemms={"transformer-engine": "", "loop": ""},
    ),
    "torchtitan": _ExportFormat(
        torchtitan.render,
        torchtitan.SUPPORTED_KEYS,
        "job.sh",
        is_script=True,
        grouped_gemms={"torch": ""},
    ),
    "torchtitan-0.4": _ExportFormat(
        torchtitan_recipe.render,
        torchtitan_recipe.SUPPORTED_KEYS,
        is_script=True,
        grouped_gemms={"torch": ""},
    ),
    "deepspeed": _ExportFormat(
        deepspeed.render, deepspeed.SUPPORTED_KEYS, "job.json", carried_keys=_GRADIENT_KEYS
    ),
    "accelerate": _ExportFormat(
        accelerate.render,
        accelerate.SUPPORTED_KEYS,
        "job.yaml",
    ),
    "transformers": _ExportFormat(
        transformers_script.render,
        transformers_script.SUPPORTED_KEYS,
        is_script=True,
        grouped_gemms={"torch": "", "loop": ""},
    ),
    "verl": _ExportFormat(
        verl.render,
        verl.SUPPORTED_KEYS,
        "job.sh",
        is_script=True,
        grouped_gemms={
            "torch": "",
            "transformer-engine": "",
            "loop": "Under FSDP, the experts run in a loop only with transformers 4.",
        },
    ),
}
_FORMAT_ALIASES = {"megatron": "megatron-lm", "trl": "accelerate"}
_COMMON_KEYS = {
    *OBJECTIVE_KEYS,
    *(f"parallelism.{name}" for name in LAYOUT_FEATURES),
    *("parallelism.data", "parallelism.zero", "parallelism.schedule", "parallelism.site_axis"),
    *("parallelism.virtual_stages", "parallelism.context_method"),
    *("parallelism.recompute", "parallelism.layers", "training.library"),
    *("training.precision", "training.optimizer", "training.grouped_gemm"),
    *("training.expandable_segments", "training.stacked_experts", HOST_LOADING_KEY),
    "training.frozen_precision",
}
"""Keys that the library's record or every writer checks."""
_MODEL_OPTIONS = (
    "mtp_layers",
    "lora_rank",
    "modules_to_save",
    "fake_quantization",
    "fused_loss",
    "loss_precision",
    "loss_chunks",
)
_MICRO_BATCH_KEYS = ("batch.micro", "batch.padding")


def export_plan(
    plan: PlanSource,
    to: str | None = None,
    *,
    overrides: Overrides | None = None,
    slurm: bool = False,
) -> str:
    """Return the launch script or configuration file that runs a plan.

    Automatic values, such as the micro-batch size and the layers per stage, are
    resolved as in a prediction. With another library than the plan's, the layout is
    kept and the remaining unset keys take that library's defaults.

    Args:
        plan, overrides: as for `simulate`.
        to: `megatron-lm`, `torchtitan` (0.2.2), `torchtitan-0.4`, `transformers`, `deepspeed`,
            `accelerate`, `trl` or `verl`, or a value of `training.library` that one of them
            launches. Default: `verl` for an RL plan, and otherwise the plan's library.
        slurm: add an `#SBATCH` header and `srun` to a script.

    Raises:
        PlanError: names each key that the target cannot express.

    >>> print(export_plan("plan.toml", "deepspeed"))  # doctest: +SKIP
    """
    return build_file(to_plan(plan, overrides), to, slurm=slurm)


def build_file(
    plan: Plan, to: str | None, *, slurm: bool = False, runs_kernels: bool = True
) -> str:
    """Return the text of `export_plan`; without `runs_kernels`, it needs no kernel package."""
    source = with_fixed_sizes(plan)
    job = replace(create_job(source, to, slurm=slurm), runs_kernels=runs_kernels)

    # Writers find errors as they write, so a trial run checks the plan. Its text is discarded.
    checked_job = replace(job, notes=[])
    _FORMATS[job.target].render(checked_job)
    raise_issues(checked_job)

    # The header needs the predicted step time and the plan keys that no option carries.
    job = replace(job, nccl_algorithm=choose_nccl_algorithm(job.plan, resolve_algorithm(source)))
    return _render(job, _find_lost_values(job, source))


def _render(job: ExportJob, lost_values: PlanValues) -> str:
    """Return the text of the file. Writers add notes and errors, so they get a copy of the job."""
    values = lost_values | job.assumed_values
    copy = replace(job, issues=[], notes=list(job.notes), assumed_values=values)
    return _FORMATS[job.target].render(copy)


def _find_lost_values(job: ExportJob, source: Plan) -> PlanValues:
    """Return the values of the user's plan, under the job's library, that the file lacks."""
    plan = job.plan.source
    tool = source.training.tool

    def write_plan(other: Plan) -> str:
        return _render(_with_plan(job, other), {})

    file_name = _FORMATS[job.target].file_name
    if not file_name:
        # The importer cannot read this script, so a key is lost if its code does not depend on it.
        unread = find_unread_values(plan, write_plan)
        if tool:
            unread["training.tool"] = tool
        return unread

    # Other files are imported again. The export dropped the tool, which the import must restore.
    changes: dict[str, Any] = {"training.tool": tool}
    budget = get_token_budget(job.plan.batch, job.model.tokens_per_sample)
    if budget and source.rollout and not any(map(source.is_written, _MICRO_BATCH_KEYS)):
        # The script has a token budget, not the micro-batch size that the job derived from it.
        changes |= dict.fromkeys(_MICRO_BATCH_KEYS) | {"batch.max_tokens": budget}
    with suppress(PlanError):  # if the changes make it invalid, compare the plan as exported
        plan = plan.replace(changes)
    return find_lost_on_import(plan, partial(_render, job), write_plan, file_name)


def _with_plan(job: ExportJob, plan: Plan) -> ExportJob:
    """Return the job of another plan on the same cluster, without choosing its unset keys."""
    resolved = replace(job.plan, source=plan, built_model=plan.build_model())
    has_stages = plan.parallelism.num_stages > 1
    layers = _layers_per_stage(resolved) if has_stages else job.layers_per_stage[:1]
    return replace(job, plan=resolved, layers_per_stage=layers)


def create_job(plan: Plan, to: str | None = None, *, slurm: bool = False) -> ExportJob:
    """Resolve a plan under the library of an export format. Call `raise_issues` after writing."""
    # Select the format, and refuse the requests that it cannot serve at all.
    to = _FORMAT_ALIASES.get(to or "", to)
    if not to:
        to = "verl" if plan.rollout else None
    target = _select_format(to, plan.training.library)
    if target != "verl":
        refuse_rollout(plan)
    elif plan.rollout is None:
        hint = "add [rollout], or export to a training library"
        raise PlanError(
            [PlanIssue("to", "only RL jobs are exported to verl", hint, override="--to")]
        )
    export_format = _FORMATS[target]
    if slurm and not export_format.is_script:
        problem = f"{target} is exported as a configuration file, not as a script"
        raise PlanError([PlanIssue("slurm", problem, "remove the option", override="--slurm")])

    # The layout is chosen under the plan's own library, so the export runs the predicted layout.
    predicted = resolve_plan(plan)
    target_plan = _with_target_library(predicted, target, to)
    omits_encoders = export_format.is_script and target != "verl"
    omits_encoders = omits_encoders and predicted.built_model.has_idle_encoders
    if omits_encoders:
        target_plan = target_plan.replace(TEXT_ONLY)
    # Its layout is now explicit, so this only builds the model under the new library.
    resolved = resolve_plan(target_plan)
    job = ExportJob(resolved, target, _layers_per_stage(resolved), slurm)
    if counts := list_uneven_microbatches(predicted):
        _check_uneven_batch(job, counts)

    # These checks and notes apply to every format. Each writer adds its own later.
    if omits_encoders:
        job.add_note("The script builds only the language model, without the idle encoders.")
    job.issues.extend(check_window(resolved))
    if target != "verl":  # it has its own layouts
        job.issues.extend(_check_layout(target_plan, predicted))
    elif plan.training.tool != VERL.name:
        job.add_note('For the timing of verl\'s own loop, predict with training.tool = "verl".')
    if plan.training.tool and resolved.training.master_weights > plan.training.master_weights:
        job.add_note(f"Unlike {plan.training.tool}, this job keeps fp32 master weights.")
    is_balanced = resolved.parallelism.context_balanced
    if plan.training.tool and is_balanced and not plan.parallelism.context_balanced:
        job.add_note(f"Unlike {plan.training.tool}, this job balances the load of its CP ranks.")
    if not export_format.is_script:  # the user's own code builds the model
        job.add_note(*_model_notes(job))
    if warning := describe_release_padding(resolved):
        job.add_note(f"{warning}.")
    _export_grouped_gemm(job, export_format)
    _check_vision(job, export_format)
    check_objective(job)
    if resolved.built_model.shape and (library := job.library.trainer_library):
        job.add_note(
            f'Transformers has other kernels than the plan: predict with library = "{library}".'
        )
    return job


def raise_issues(job: ExportJob) -> None:
    """Raise `PlanError` if the export has lost any setting of the plan."""
    for key in _unsupported_keys(job.plan, job.target):
        job.reject(key)
    if job.issues:
        # Built in reverse, so that the first of several equal issues is the one kept.
        unique_issues = {(issue.key, issue.hint): issue for issue in reversed(job.issues)}
        raise PlanError(reversed(unique_issues.values()))


def _check_layout(target_plan: Plan, predicted: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield what the target's library cannot launch, under the keys that the user wrote."""
    for issue in check_library_support(target_plan):
        if issue.key == "parallelism.stages" and predicted.parallelism.balance == "time":
            yield replace(issue, key="parallelism.balance")
        elif issue.key != BATCH_BALANCE_KEY:  # the format decides that, in `_check_uneven_batch`
            yield issue


def _check_uneven_batch(job: ExportJob, counts: tuple[int, ...]) -> None:
    """Refuse replicas with unequal numbers of micro-batches, unless the job's loop runs them.

    Raises:
        PlanError: With this issue alone, because its remedy changes the job.
    """
    has_own_loop = transformers_script.can_split_batch(job)
    if job.target == "transformers" and has_own_loop:
        return
    reason = f"{job.target} has one number of accumulation steps for all ranks"
    if job.target == "transformers":
        reason = "the script runs them only under DDP, and without TRL's trainers"
    hint = 'use "even"'
    if "balance" in job.library.support.features:
        hint += ', and balance a pipeline instead with parallelism.balance = "time"'
    elif has_own_loop:
        hint += ", or export with --to transformers, whose script has its own loop"
    problem = f"cannot export replicas with {min(counts)} to {max(counts)} micro-batches: {reason}"
    raise PlanError([PlanIssue(BATCH_BALANCE_KEY, problem, hint)])


def _model_notes(job: ExportJob) -> Iterator[str]:
    """Yield export notes on model settings that the user's training code must apply."""
    model = job.plan.model
    if rank := model.lora_rank:
        yield f"Add LoRA adapters of rank {rank} to the model in your code."
    if model.adapter_precision == "base":
        yield "Keep the adapters in the model's precision: autocast_adapter_dtype=False in PEFT."
    elif model.adapter_precision == "fp32":
        yield "Keep the adapters in fp32, and run the model without autocast."
    if targets := model.lora_targets:
        names = targets if isinstance(targets, str) else ", ".join(targets)
        yield f"LoRA target modules: {re.sub(r'[^-0-9A-Z_a-z, ]', '?', names)}."
    if modules := model.modules_to_save:
        yield f"LoRA modules to save: {', '.join(modules)}."
    if model.fake_quantization:
        yield "Prepare the model for QAT in your code, with torchao's QATConfig."
    if dequantize_op := find_dequantization(job.model):
        suffix = " with double quantization" if dequantize_op.is_double_quantized else ""
        yield f"Load the base weights in {dequantize_op.format}{suffix} in your code."
    if job.plan.has_upcast_frozen_weights:
        yield "The prediction has unquantized weights in fp32, as prepare_model_for_kbit_training."
    is_stated = job.plan.training.load_on_host and shards_after_loading(job.plan)
    if is_stated or find_loading_oom(job.plan):
        means = spell_host_loading(job.plan) or "transformers 4"
        yield f"Keep the quantized weights on the host until they are sharded, with {means}."
    if model.kernels == "liger":
        yield "Apply Liger's kernels in your code: use_liger_kernel in Transformers."
    if job.plan.batch.padding == "packed":
        yield "Pack the samples into full sequences in your data pipeline."


def _check_vision(job: ExportJob, export_format: _ExportFormat) -> None:
    """Reject the plan's images if the script builds only a language model."""
    if not job.model.has_images:
        return
    if export_format.is_script and job.target != "verl":  # verl loads the whole checkpoint
        hint = (
            "the script builds no vision encoder; remove the key, or export to accelerate or"
            " deepspeed, which take any model"
        )
        job.reject("model.images_per_sample", hint)


def _export_grouped_gemm(job: ExportJob, export_format: _ExportFormat) -> None:
    """Add a note on how to select the plan's grouped GEMM, or reject one that the format lacks."""
    grouped_gemm = job.plan.training.grouped_gemm
    choices = export_format.grouped_gemms
    if not has_experts(job.model):
        return
    if job.plan.training.stacked_experts is False and job.plan.training.traits.stacks_experts:
        job.add_note("Each expert has its own modules only in transformers 4 and DeepSpeed-MoE.")
    if grouped_gemm is None:
        return
    if grouped_gemm not in choices:
        job.reject("training.grouped_gemm", f"use {' or '.join(choices)}")
    elif note := choices[grouped_gemm]:
        job.add_note(note)


def _select_format(to: str | None, library: str | None) -> str:
    requested = to or library
    if requested and requested in _FORMATS:
        return requested
    if requested in LIBRARIES and (formats := LIBRARIES[requested].export_formats):
        return formats[0]
    choices = ", ".join(_FORMATS)
    if to:
        problem = f"cannot export to {to!r}"
        raise PlanError([PlanIssue("to", problem, f"use one of {choices}", override="--to")])
    problem = f"there is no export for {library}" if library else "is not set"
    raise PlanError([PlanIssue("training.library", problem, f"pass --to with one of {choices}")])


def _with_target_library(plan: ResolvedPlan, target: str, to: str | None) -> Plan:
    """Return the plan with the target's library, and its chosen layout set explicitly."""
    parallelism = plan.parallelism
    library = plan.training.library
    # Pin the automatic choices, which another library's defaults could change.
    changes: dict[str, Any] = {
        **_without_tool(plan.source),
        "batch.micro": plan.batch.micro,
        "parallelism.zero": parallelism.zero,
        "parallelism.recompute": parallelism.recompute,
        "parallelism.sequence": parallelism.sequence,
    }
    if parallelism.zero and parallelism.shard < parallelism.num_replicas:
        changes["parallelism.shard"] = parallelism.shard
    if parallelism.balance == "time":  # other kernel times would give another partition
        changes["parallelism.stages"] = list(_layers_per_stage(plan))
        changes["parallelism.balance"] = None
    tool = TOOLS.get(plan.training.tool or "")
    if tool and not tool.runs_own_script and plan.uses_bitsandbytes and parallelism.zero < 2:
        changes["training.frozen_precision"] = plan.training.frozen_precision or "training"
    if plan.batch.balance == "time" and not list_uneven_microbatches(plan):
        changes[BATCH_BALANCE_KEY] = None

    if target == "verl":
        changes |= _select_verl_engine(plan)
    elif to not in {None, target}:  # `to` names a library, not a format
        changes["training.library"] = to
    elif library is None or target not in LIBRARIES[library].export_formats:
        # The format cannot launch the plan's library, so the job takes the format's own.
        if target not in {"accelerate", "transformers"}:
            changes["training.library"] = target
        elif parallelism.zero or parallelism.tensor > 1:
            changes["training.library"] = "hf-fsdp"
        else:
            changes["training.library"] = "hf-ddp"
        changes |= {key: get_plan_value(plan, key) for key in _FORMATS[target].carried_keys}
    return plan.source.replace(changes)


def _select_verl_engine(plan: ResolvedPlan) -> dict[str, Any]:
    """Return the changes that put an RL plan on the engine of verl that is nearest to its own."""
    parallelism = plan.parallelism
    library = plan.training.library
    changes: dict[str, Any] = {}
    if plan.training.tool and plan.training.tool != VERL.name:
        changes["parallelism.recompute_stops"] = None  # verl's checkpointing is never reentrant
    if get_token_budget(plan.batch, plan.built_model.tokens_per_sample):
        changes["batch.padding"] = "packed"  # an explicit micro-batch would count samples
    if library not in VERL.backends:
        # Only the Megatron engine has TP, PP and EP. ZeRO-2 and ZeRO-3 go to the FSDP engine.
        is_model_parallel = parallelism.tensor * parallelism.pipeline * parallelism.expert > 1
        is_megatron = library is None or "megatron-lm" in LIBRARIES[library].export_formats
        uses_megatron = parallelism.zero < 2 and (is_model_parallel or is_megatron)
        library = MEGATRON_LIBRARY if uses_megatron else FSDP_LIBRARY
        changes["training.library"] = library
        if uses_megatron:
            for key in _FORMATS["megatron-lm"].carried_keys:
                changes[key] = get_plan_value(plan, key)
    if library == FSDP_LIBRARY and parallelism.num_replicas == 1:
        changes["parallelism.zero"] = 3  # on one GPU, it shards nothing
    return changes


def _without_tool(plan: Plan) -> dict[str, Any]:
    """Return the changes that replace a plan's tool by its defaults: exports run the library."""
    changes: dict[str, Any] = {"training.tool": None}
    if backend := find_backend(plan.training.library, plan.training.tool):
        tables = plan.model_dump(by_alias=True)
        keys = {*backend.get_defaults(dict(plan)), *list_job_keys(dict(plan))}
        # A default that needs the tool's patches is dropped, as the plain library cannot run it.
        for key in (keys & library_defaults(dict(plan)).keys()) - backend.patched_keys:
            section, name = key.split(".")
            changes[key] = tables[section][name]
    return changes


def _layers_per_stage(plan: ResolvedPlan) -> tuple[int, ...]:
    return tuple(
        sum(layer.role == "block" for layer in virtual_stage.stage.layers)
        for virtual_stage in partition_plan(plan).stages
    )


def _unsupported_keys(plan: ResolvedPlan, target: str) -> list[str]:
    """Return the plan keys that affect the prediction but that the export format lacks."""
    handled_keys = {*_COMMON_KEYS, *DESCRIPTIVE_KEYS, *_FORMATS[target].supported_keys}
    if plan.training.objective == "dpo" or target in TRL_FORMATS:  # TRL's own head
        handled_keys.add("model.fused_loss")
    if plan.model.fused_loss and target in TRL_FORMATS:  # which chooses its own chunks
        handled_keys.add("model.loss_chunks")
    if target == "transformers" and plan.has_dtensor_parameters:  # it loads the model in 16 bits
        handled_keys.add("training.master_weights")
    if _loads_16_bit_model(plan, target):
        handled_keys |= {"training.parameter_precision", "training.master_weights"}
    if plan.model.loss_precision:  # no format has an option for it
        default_head = plan.source.replace({"model.loss_precision": None}).build_model().layers[-1]
        if default_head.operators == plan.built_model.layers[-1].operators:
            handled_keys.add("model.loss_precision")

    # Any other key is lost, unless it has the library's default or no effect on this plan.
    keys = [
        key
        for key in _iter_explicit_keys(plan)
        if key not in handled_keys and differs_from_default(plan.source, key)
    ]
    if "synchronization.scheme" in keys:  # the other keys only configure the scheme
        return ["synchronization.scheme"]
    unused = find_unused_keys(plan) if keys else {}
    return [key for key in keys if key not in unused]


def _loads_16_bit_model(plan: ResolvedPlan, target: str) -> bool:
    """Return whether the export trains the plan's 16-bit parameters without master weights."""
    training = plan.training
    if training.master_weights or plan.param_precision != training.precision:
        return False
    if target == "torchtitan-0.4":  # its recipe sets the dtype of the parameters
        return True
    is_ddp = plan.parallelism.zero == 0 and training.gradient_buffers is not None
    if not is_ddp or plan.built_model.shape is None:
        return False
    if target == "accelerate":  # the Trainer's loss scaler refuses fp16 gradients
        return training.precision == "bf16"
    return target == "transformers"


def _iter_explicit_keys(plan: ResolvedPlan) -> Iterator[str]:
    for section_name in ("parallelism", "training", "synchronization"):
        section = getattr(plan, section_name)
        names = type(section).model_fields
        yield from (f"{section_name}.{name}" for name in names if name in section.model_fields_set)
    yield from (f"model.{name}" for name in _MODEL_OPTIONS if name in plan.model.model_fields_set)
