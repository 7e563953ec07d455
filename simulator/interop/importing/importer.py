"""Import a plan from the launch script, configs or log of a training job."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.interop.importing.cluster_inference import (
    ClusterSize,
    add_default_network,
    read_nccl_environment,
    split_gpus,
)
from rehearsal.simulator.interop.importing.deepspeed import read_deepspeed
from rehearsal.simulator.interop.importing.derived_sizes import write_out_sizes
from rehearsal.simulator.interop.importing.device_names import (
    drop_unsupported_attention,
    read_device_name,
)
from rehearsal.simulator.interop.importing.doubtful_keys import guess_doubtful_keys
from rehearsal.simulator.interop.importing.exported_keys import read_exported_keys
from rehearsal.simulator.interop.importing.finetuning.importer import read_finetuning
from rehearsal.simulator.interop.importing.finetuning.rlhf_libraries import find_rlhf_tool
from rehearsal.simulator.interop.importing.finetuning.spellings import looks_like_training
from rehearsal.simulator.interop.importing.guess_revision import revise_invalid_guesses
from rehearsal.simulator.interop.importing.imported_plan import Imported
from rehearsal.simulator.interop.importing.impossible_counts import check_counts
from rehearsal.simulator.interop.importing.job_files import (
    CONFIG_SUFFIXES,
    SUPPORTED_FORMATS_HINT,
    FileKind,
    JobFiles,
    load_input_file,
)
from rehearsal.simulator.interop.importing.launch_command import (
    MEGATRON_MARKER_OPTIONS,
    TRAINER_MARKER_OPTIONS,
    LaunchCommand,
    infer_launch_size,
    parse_launch_script,
)
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.importer import read_megatron
from rehearsal.simulator.interop.importing.megatron.kernel_options import apply_megatron_release
from rehearsal.simulator.interop.importing.megatron.llama_factory import (
    is_llama_factory_on_megatron,
    read_llama_factory_on_megatron,
)
from rehearsal.simulator.interop.importing.megatron.swift import (
    is_megatron_swift,
    read_megatron_swift,
)
from rehearsal.simulator.interop.importing.open_questions import (
    leave_unanswered,
    list_open_questions,
)
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_MISSING_CONFIG,
    REASON_UNKNOWN_PROGRAM,
    PlanBuilder,
)
from rehearsal.simulator.interop.importing.questions import Question
from rehearsal.simulator.interop.importing.rl.importer import read_rl_tool, refuse_unread_rl
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.slurm import read_gpu_type
from rehearsal.simulator.interop.importing.torchtitan.importer import read_torchtitan
from rehearsal.simulator.interop.importing.torchtitan.recipe import load_recipe, selects_recipe
from rehearsal.simulator.interop.importing.versions import (
    STACKED_EXPERTS_SINCE,
    find_releases,
    select_library_release,
)
from rehearsal.simulator.interop.logs.megatron import to_options
from rehearsal.simulator.planning.libraries.memory_options import ALLOCATOR_VARIABLES, EXPANDABLE
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.file_reader import file_error
from rehearsal.simulator.planning.text.overrides import Overrides, to_overrides
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import fits_in_memory

_REQUIRED_KEY_PREFIXES = ("model.", "batch.", "cluster.", "rollout.", "training.objective")
_PARALLEL_SIZE_KEYS = {
    f"parallelism.{name}" for name in ("tensor", "pipeline", "context", "expert")
}
_OPTIONAL_KEYS = {"model.lora_targets", "rollout.tensor", "rollout.expert"}
_MAX_DROPPED_KEYS = 12
_PRECISION = "training.precision"

_PASS_FILE_HINT = "pass it with --with FILE"
_ASK_PAGING = Question(
    "training.offload",
    "the state is paged out of the full GPU, but a sharded plan offloads its gradients with it",
    "with true for a lower bound of the peak, or false for an upper bound",
)

_FALLBACK_MODELS = ("gpt2-medium", "gpt2", "bert-base")
_MAX_NODE_COUNT_DOUBLINGS = 7


def _resize_to_fit(builder: PlanBuilder) -> PlanBuilder:
    """Add guessed nodes or shrink a guessed model until the imported plan fits in memory."""
    candidates = (builder, *_iter_lower_memory_variants(builder))
    return next(filter(_plan_fits_in_memory, candidates), builder)


def _plan_fits_in_memory(builder: PlanBuilder) -> bool:
    try:
        # The plan is frozen, because the job must fit as written, without automatic recomputation.
        return fits_in_memory(freeze_plan(Plan.from_mapping(builder.to_mapping())))
    except RehearsalError:
        return False


def _place_paged_state(builder: PlanBuilder) -> None:
    """Offload a paged optimizer's state if the GPU has no room for it, as CUDA then evicts it."""
    key = "training.offload"
    if builder.values.get("training.offload_parameters") or key in builder.values:
        return
    stores_no_gradients = builder.values.get("training.optimizer_in_backward")
    if _plan_fits_in_memory(builder):
        builder.guess(key, False, "the paged optimizer's state leaves only a smaller GPU")
    elif builder.get_int("parallelism.zero", 0) < 2 or stores_no_gradients:
        builder.guess(key, True, "the GPU has no room for the paged optimizer's state")
    else:
        builder.ask(builder.paged_setting, _ASK_PAGING)


def _iter_lower_memory_variants(builder: PlanBuilder) -> Iterator[PlanBuilder]:
    is_deepspeed = builder.traits.has_zero_3_hooks
    if is_deepspeed and "parallelism.recompute" not in builder.values:
        # Work on a copy, so that the original stays unchanged.
        builder = builder.copy_without()
        builder.guess("parallelism.recompute", "full", "the job does not fit without it")
        yield builder
    if builder.is_guess("cluster.nodes"):
        num_nodes = builder.get_int("cluster.nodes")
        global_batch_size = builder.get_int("batch.global")
        for power in range(1, _MAX_NODE_COUNT_DOUBLINGS + 1):
            more_nodes_builder = builder.copy_without("cluster.nodes")
            remark = "doubled until the job fits in memory"
            more_nodes_builder.guess("cluster.nodes", num_nodes * 2**power, remark)
            if builder.is_batch_local:
                more_nodes_builder.update("batch.global", global_batch_size * 2**power)
            add_default_network(more_nodes_builder)
            yield more_nodes_builder
    if builder.is_guess("model.name"):
        for name in _FALLBACK_MODELS:
            smaller_model_builder = builder.copy_without()
            smaller_model_builder.values["model.name"] = name
            yield smaller_model_builder


def _read_job(files: JobFiles, arguments: Sequence[str], builder: PlanBuilder) -> None:
    """Fill in a plan from the files of a job.

    Raises:
        PlanError: If the files describe no supported job.
    """
    read_exported_keys(files, builder)
    script = files.get("script")
    launch = None
    if script:
        launch = parse_launch_script(script, arguments, files.read_sourced_script, builder)
        files.written_files = launch.context.written_files
    # Hydra finds the configs of verl by other rules.
    missing_configs = (
        _add_referenced_configs(launch, files) if launch and not launch.is_verl else []
    )
    builder.source_text = "\n".join(f"{file.path.name}\n{file.text}" for file in files)
    check_counts(files, launch, builder)
    read_device_name(files.printed.gpu_name, "the job's output", builder)
    read_gpu_type(launch.slurm.options if launch else "", builder)
    used_kinds = read_rl_tool(files, launch, builder) or _dispatch_reader(files, launch, builder)
    refuse_unread_rl(files, launch, builder)
    if not used_kinds and script:
        if missing_configs:
            problem = f"names the config {abbreviate(missing_configs[-1])}, which was not found"
            raise file_error(script.path, problem, _PASS_FILE_HINT)
        problem = (
            "contains no training command with arguments such as --num-layers or"
            " --per_device_train_batch_size"
        )
        raise file_error(script.path, problem, SUPPORTED_FORMATS_HINT)
    for line, reason in files.printed.warnings:
        builder.warn(line, reason)
    drop_unsupported_attention(builder)
    _read_expert_loop(files, launch, builder)
    select_library_release(files, launch, builder)
    if not files.printed.has_configuration:
        for name in missing_configs:
            builder.warn(abbreviate(name), REASON_MISSING_CONFIG)
    for input_file in files:
        if input_file.kind not in {*used_kinds, "script", "log", "wandb"}:
            builder.warn(input_file.path.name, "this file is not used with the others")
    if launch:
        read_nccl_environment(launch.environment, builder)
        if variable := next(filter(launch.environment.get, ALLOCATOR_VARIABLES), None):
            settings = launch.environment[variable].replace(" ", "").split(",")
            builder.set_default("training.expandable_segments", EXPANDABLE in settings, variable)
    guess_doubtful_keys(builder)


def _dispatch_reader(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> tuple[FileKind, ...]:
    """Import the job with its training library's reader; return the file kinds it used."""
    options = launch.options if launch else CommandOptions([])
    printed = files.printed

    def launch_size() -> ClusterSize:
        return _infer_size(printed.world_size or printed.dp_size, files, launch, builder)

    # The first match wins. A log comes first, since it shows the options that the job really had.
    if printed.megatron or printed.torchtitan:
        return _read_pretraining_log(files, launch, builder)
    # These tools also take Megatron-LM's options, so they are tested before Megatron-LM itself.
    if is_megatron_swift(files, launch):
        read_megatron_swift(files, launch, builder)
        return ("fine-tuning",)
    if is_llama_factory_on_megatron(files, launch):
        read_llama_factory_on_megatron(files, launch, builder)
        return ("fine-tuning",)
    if launch and options.mentions(*MEGATRON_MARKER_OPTIONS):
        _add_written_config(launch, files)
        read_megatron(options, launch_size(), files, builder)
        apply_megatron_release(find_releases("megatron-core", files, launch), builder)
        return ("deepspeed",)
    if torchtitan_config := _find_torchtitan_config(files, launch, builder):
        content, is_saved = torchtitan_config
        read_torchtitan(content, options, launch_size(), builder, has_defaults=is_saved)
        return ("torchtitan",)
    kinds: tuple[FileKind, ...] = ("fine-tuning", "accelerate", "fsdp")
    if any(map(files.get, kinds)) or printed.settings or (launch and _is_finetuning(launch)):
        read_finetuning(files, launch, builder)
        return (*kinds, "deepspeed")
    # Of an unknown program, only a DeepSpeed config can be read.
    options.has("deepspeed")  # mark as read: the flag may accompany the config
    if name := options.get_raw("deepspeed-config", "deepspeed"):
        files.add(name, "deepspeed")
    if config := files.get("deepspeed"):
        read_deepspeed(config, launch_size(), builder)
        for name in options.unread_names():
            builder.warn(options.describe(name), REASON_UNKNOWN_PROGRAM)
        return ("deepspeed",)
    return ()


def _find_torchtitan_config(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> tuple[Mapping[str, Any], bool] | None:
    """Return a torchtitan job's config and whether the job saved it; None for other jobs."""
    if config := files.get("torchtitan"):
        return config.content, config.path.suffix == ".json"
    if launch and (script := files.get("script")) and selects_recipe(launch):
        return load_recipe(launch, script.path), False
    # Without its TOML file, a command must name the model, or else the user or an export's header.
    markers = ["model.flavor"]
    if builder.has_user_architecture:
        markers.append("parallelism.data-parallel-shard-degree")
    return ({}, False) if launch and launch.options.mentions(*markers) else None


def _read_expert_loop(files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder) -> None:
    """Set the experts of the job's release of transformers, whichever its library stands for."""
    traits = builder.traits
    key = "training.stacked_experts"
    is_megatron = files.printed.megatron or (
        launch and launch.options.mentions(*MEGATRON_MARKER_OPTIONS)
    )
    if not (traits.runs_hf_trainer or traits.stacks_experts) or not builder.has_experts():
        return
    releases = find_releases("transformers", files, launch)
    if is_megatron or releases.end <= STACKED_EXPERTS_SINCE:
        if not is_megatron:
            note = "transformers 4 runs the experts one after another"
            builder.set_default("training.grouped_gemm", "loop", note)
        if builder.values.get("training.grouped_gemm") == "loop":
            builder.set_default(key, value=False, note="each expert has its own modules")
        return
    if not traits.stacks_experts:
        builder.set_default(key, value=True, note="as in transformers 5")
    if releases.first < STACKED_EXPERTS_SINCE:
        reason = f"5 is assumed; for 4, whose experts are much slower, use --set {key}=false"
        builder.warn("the job names no version of transformers", reason, key)


def _read_pretraining_log(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> tuple[FileKind, ...]:
    """Import what Megatron-LM or torchtitan printed; return the other file kinds used."""
    printed = files.printed
    if printed.megatron:
        options, world_size = to_options(printed.megatron)
        read_megatron(options, _infer_size(world_size, files, launch, builder), files, builder)
        return ("deepspeed",)
    size = _infer_size(printed.world_size, files, launch, builder)
    read_torchtitan(printed.torchtitan, CommandOptions([]), size, builder, has_defaults=True)
    return ("torchtitan",)


def _infer_size(
    world_size: int, files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> ClusterSize:
    """Return the cluster size from the world size in a log, or else from the launch command."""
    size = infer_launch_size(launch, builder) if launch else ClusterSize()
    return split_gpus(world_size, size, files.printed, builder) if world_size else size


def _is_finetuning(launch: LaunchCommand) -> bool:
    """Return whether a command is that of a fine-tuning tool or of a user's own program."""
    options = launch.options
    return (
        options.mentions(*TRAINER_MARKER_OPTIONS)
        or looks_like_training([*options.unread_names(), *launch.overrides])
        or find_rlhf_tool(launch.words) is not None
        or (options.mentions("do-train") and options.mentions("model-type"))  # pretraining
        or ("swift" in launch.launchers and options.mentions("model", "model-type"))
    )


def _add_written_config(launch: LaunchCommand, files: JobFiles) -> None:
    """Read the last JSON file that a script writes, if the command's own config is not found."""
    options = launch.options
    if options.has("deepspeed") and not files.add(options.get_raw("deepspeed-config"), "deepspeed"):
        names = [name for name, text in files.written_files.items() if "{" in (text or "")[:9]]
        with suppress(PlanError):  # a missing config gets its own warning
            files.add("".join(names[-1:]), "deepspeed")


def _add_referenced_configs(launch: LaunchCommand, files: JobFiles) -> list[str]:
    """Load the config files that a launch command names; return the names not found."""
    unreferenced_files = [
        file for file in files if file.kind not in {"script", "deepspeed", "log", "wandb"}
    ]
    names = [] if selects_recipe(launch) else launch.configs
    if not names and (name := launch.environment.get("CONFIG_FILE")):
        names = [name]  # torchtitan's run_train.sh reads it
    missing_configs = []
    for name in names:
        is_config = name.endswith(CONFIG_SUFFIXES) or name in files.written_files
        config = files.add(name) if is_config else None
        if config is None:
            missing_configs.append(name)
        elif config in unreferenced_files:
            unreferenced_files.remove(config)
    # If the user passed enough other configs, assume that they are the missing ones, renamed.
    return [] if len(unreferenced_files) >= len(missing_configs) else missing_configs


def import_plan(
    path: str | os.PathLike[str],
    overrides: Overrides = (),
    arguments: Sequence[str] = (),
    *,
    others: Iterable[str | os.PathLike[str]] = (),
) -> Imported:
    """Convert the launch script, configs or log of a training job to a plan.

    The files are parsed, never executed.

    Args:
        path: a launch script; a log of Megatron-LM, Hugging Face Trainer, DeepSpeed,
            torchtitan or verl; a W&B `config.yaml`; or a config of DeepSpeed, torchtitan,
            accelerate, Axolotl, LLaMA-Factory, torchtune, TRL, verl or NeMo-RL.
        overrides: plan keys that the files do not specify, e.g. `cluster.nodes=4`.
        arguments: the script's positional arguments.
        others: more files of the same job, such as its DeepSpeed config.

    Raises:
        PlanError: the files describe no supported job.

    >>> import_plan("pretrain.sh", ["cluster.nodes=4"]).text  # doctest: +SKIP
    """
    paths = [Path(file_path) for file_path in (path, *others)]
    requests = to_overrides(overrides)
    try:
        read = partial(_read_plan, _collect_files(paths, arguments), paths[0].name, arguments)
        changes = write_out_sizes(requests, partial(read, revisions={}))
        builder = revise_invalid_guesses(partial(read, changes))
    except RecursionError:
        raise file_error(path, "is nested too deeply") from None
    if not builder.issues and builder.may_resize:
        builder = _resize_to_fit(replace(builder, revisions={}))
    leave_unanswered(builder)
    faults = (*builder.issues, *builder.open_questions)
    return Imported(builder.to_text(), faults, tuple(builder.list_findings()))


def _read_plan(
    files: JobFiles,
    source: str,
    arguments: Sequence[str],
    changes: Mapping[str, Any],
    revisions: dict[str, Any],
) -> PlanBuilder:
    """Read a job with the user's changes and some revised guesses, and validate its plan."""
    builder = PlanBuilder(source, revisions=revisions)
    for key, value in changes.items():
        builder.set(key, value)
    # From here on, no reader can replace a value that the user set.
    builder.user_keys = frozenset(builder.values)
    files = deepcopy(files)  # readers add the files that they find
    _read_job(files, arguments, builder)
    # `builder.set` ignores None, so removals can only be applied after reading.
    builder = builder.copy_without(*(key for key, value in changes.items() if value is None))
    for key in [key for key in builder.values if revisions.get(key, True) is None]:
        builder.drop(key, "this guess was removed because the plan would be invalid")
    builder.issues = builder.issues or list(_drop_invalid_keys(builder))
    if builder.paged_setting and not builder.issues:
        _place_paged_state(builder)
    builder.open_questions = list_open_questions(builder, {*changes, *builder.user_keys}, files)
    return builder


def _collect_files(paths: Sequence[Path], arguments: Sequence[str]) -> JobFiles:
    """Load the job's files; without a script, the arguments are further files."""
    files = JobFiles(paths)
    if files.get("script") is None:
        return JobFiles([*paths, *map(Path, arguments)]) if arguments else files
    for argument in arguments:
        if argument.endswith(CONFIG_SUFFIXES):
            with suppress(PlanError):  # it may be a data file
                paths = [*paths, load_input_file(Path(argument)).path]
    return JobFiles(paths)


def _drop_invalid_keys(builder: PlanBuilder) -> tuple[PlanIssue, ...]:
    """Drop optional keys that make the plan invalid; return the remaining issues."""
    # Drop one key at a time, because removing it may resolve other issues too.
    for _ in range(_MAX_DROPPED_KEYS):
        issues = _validate(builder.to_mapping())
        if _PRECISION not in builder.values and any(issue.key == _PRECISION for issue in issues):
            builder.guess(_PRECISION, "fp16", "the GPU has no bf16, which is the default")
            continue
        key = next((key for issue in issues for key in _droppable_keys(issue, builder)), None)
        if key is None:
            return issues
        problem = next(issue.problem for issue in issues if key in {issue.key, *issue.related_keys})
        builder.drop(key, f"removed because the plan would be invalid ({problem})")
    return _validate(builder.to_mapping())


def _validate(mapping: dict[str, Any]) -> tuple[PlanIssue, ...]:
    try:
        Plan.from_mapping(mapping)
    except PlanError as error:
        return error.faults
    return ()


def _droppable_keys(issue: PlanIssue, builder: PlanBuilder) -> list[str]:
    """Return the optional plan keys that are involved in a validation error."""
    return [
        key
        for key in (issue.key, *issue.related_keys)
        if key in builder.values.keys() - builder.user_keys - _PARALLEL_SIZE_KEYS
        and (not key.startswith(_REQUIRED_KEY_PREFIXES) or key in _OPTIONAL_KEYS)
    ]
