"""Import a plan from the launch script, configs or log of a training job."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.interop.importing.cluster_inference import (
    ClusterSize,
    add_default_network,
    read_nccl_environment,
)
from rehearsal.simulator.interop.importing.deepspeed import read_deepspeed
from rehearsal.simulator.interop.importing.finetuning.importer import read_finetuning
from rehearsal.simulator.interop.importing.job_files import (
    CONFIG_SUFFIXES,
    SUPPORTED_FORMATS_HINT,
    FileKind,
    JobFiles,
    file_error,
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
from rehearsal.simulator.interop.importing.megatron.log_parser import parse_log
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.torchtitan import read_torchtitan
from rehearsal.simulator.interop.importing.tracked_settings import abbreviate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import fits_in_memory

_REQUIRED_KEY_PREFIXES = ("model.", "batch.", "cluster.")
_PARALLEL_SIZE_KEYS = {
    f"parallelism.{name}" for name in ("tensor", "pipeline", "context", "expert")
}
_MAX_DROPPED_KEYS = 12

_PASS_FILE_HINT = "pass it with --with FILE"

_FALLBACK_MODELS = ("gpt2-medium", "gpt2", "bert-base")
_MAX_NODE_COUNT_DOUBLINGS = 7


def resize_to_fit(builder: PlanBuilder) -> PlanBuilder:
    """Add guessed nodes or shrink a guessed model until the imported plan fits in memory."""
    return next(
        filter(_plan_fits_in_memory, (builder, *_iter_lower_memory_variants(builder))), builder
    )


def _plan_fits_in_memory(builder: PlanBuilder) -> bool:
    try:
        # The job's files made the choices: it must fit without automatic recomputation.
        return fits_in_memory(freeze_plan(Plan.from_mapping(builder.to_mapping())))
    except RehearsalError:
        return False


def _iter_lower_memory_variants(builder: PlanBuilder) -> Iterator[PlanBuilder]:
    is_deepspeed = builder.values.get("training.library") == "deepspeed"
    if is_deepspeed and "parallelism.recompute" not in builder.values:
        # Without keys this is a copy, which leaves the original unchanged.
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
                note = builder.notes.get("batch.global", "")
                more_nodes_builder.set("batch.global", global_batch_size * 2**power, note)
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
    script = files.get("script")
    launch = None
    if script:
        launch = parse_launch_script(script, arguments, files.read_sourced_script, builder)
    missing_configs = _add_referenced_configs(launch, files) if launch else []
    builder.source_text = "\n".join(f"{file.path.name}\n{file.text}" for file in files)
    used_kinds = _dispatch_reader(files, launch, builder)
    if not used_kinds and script:
        if missing_configs:
            problem = f"names the config {abbreviate(missing_configs[-1])}, which was not found"
            raise file_error(script.path, problem, _PASS_FILE_HINT)
        problem = (
            "contains no training command with arguments such as --num-layers or"
            " --per_device_train_batch_size"
        )
        raise file_error(script.path, problem, SUPPORTED_FORMATS_HINT)
    for name in missing_configs:
        builder.warn(abbreviate(name), f"this config was not found; {_PASS_FILE_HINT}")
    for input_file in files:
        if input_file.kind not in {*used_kinds, "script"}:
            builder.warn(input_file.path.name, "this file is not used with the others")
    if launch:
        read_nccl_environment(launch.environment, builder)


def _dispatch_reader(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> tuple[FileKind, ...]:
    """Import the job with its training library's reader; return the file kinds it used."""
    options = launch.options if launch else CommandOptions([])

    def launch_size() -> ClusterSize:
        return infer_launch_size(launch, builder) if launch else ClusterSize()

    if log := files.get("log"):
        log_options, world_size = parse_log(log.text)
        gpus_per_node = builder.get_int("cluster.devices_per_node", launch_size().gpus_per_node)
        stated_size = ClusterSize.from_gpu_count(world_size, gpus_per_node)
        read_megatron(log_options, stated_size, files, builder)
        return "log", "deepspeed"
    if launch and options.mentions(*MEGATRON_MARKER_OPTIONS):
        _add_inline_config(launch, files)
        read_megatron(options, launch_size(), files, builder)
        return ("deepspeed",)
    if (torchtitan_config := files.get("torchtitan")) or options.mentions("model.flavor"):
        content = torchtitan_config.content if torchtitan_config else {}
        read_torchtitan(content, options, launch_size(), builder)
        return ("torchtitan",)
    kinds: tuple[FileKind, ...] = ("fine-tuning", "accelerate", "fsdp")
    is_swift = launch and "swift" in launch.launchers and options.mentions("model")
    if any(map(files.get, kinds)) or options.mentions(*TRAINER_MARKER_OPTIONS) or is_swift:
        read_finetuning(files, launch, builder)
        return (*kinds, "deepspeed")
    if name := options.get_raw("deepspeed-config", "deepspeed"):
        files.add(name, "deepspeed")
    if config := files.get("deepspeed"):
        read_deepspeed(config, launch_size(), builder)
        for name in options.unread_names():
            builder.warn(options.describe(name), "options of this program are not known")
        return ("deepspeed",)
    return ()


def _add_inline_config(launch: LaunchCommand, files: JobFiles) -> None:
    """Read the DeepSpeed config that a script writes with a here document."""
    # `files.add` keeps the first config, so the last one written is tried first.
    for text in launch.here_documents[::-1] if launch.options.has("deepspeed") else ():
        if text.lstrip().startswith("{"):
            with suppress(PlanError):  # a missing config gets its own warning
                files.add(text, "deepspeed")


def _add_referenced_configs(launch: LaunchCommand, files: JobFiles) -> list[str]:
    """Load the config files that a launch command names; return the names not found."""
    unreferenced_files = [file for file in files if file.kind not in {"script", "deepspeed"}]
    names = launch.configs
    if not names and (name := launch.environment.get("CONFIG_FILE")):
        names = [name]  # torchtitan's run_train.sh reads it
    missing_configs = []
    for name in names:
        config = files.add(name) if name.endswith(CONFIG_SUFFIXES) else None
        if config is None:
            missing_configs.append(name)
        elif config in unreferenced_files:
            unreferenced_files.remove(config)
    # A file that the user passed stands in for one of another name.
    return [] if len(unreferenced_files) >= len(missing_configs) else missing_configs


@dataclass(frozen=True, slots=True)
class Imported:
    """The result of `import_plan`: the plan's TOML text, its errors and its warnings.

    Fields:
        text: the plan as TOML, with comments on assumptions and ignored settings.
        faults: validation errors that remain; empty if the plan is valid.
        warnings: guesses and ignored settings that may make the plan differ from the
            job in its model, batch, layout or precision.
    """

    text: str
    faults: tuple[PlanIssue, ...] = ()
    warnings: tuple[str, ...] = ()

    @property
    def plan(self) -> Plan:
        """The imported plan.

        Raises:
            PlanError: the plan is invalid; see `faults`.
        """
        if self.faults:
            raise PlanError(self.faults)
        return Plan.from_mapping(tomllib.loads(self.text))


def import_plan(
    path: str | os.PathLike[str],
    overrides: Iterable[str] = (),
    arguments: Sequence[str] = (),
    *,
    others: Iterable[str | os.PathLike[str]] = (),
) -> Imported:
    """Convert the launch script, configs or log of a training job to a plan.

    The files are parsed, never executed.

    Args:
        path: a Megatron-LM or Hugging Face Trainer launch script, a Megatron-LM log, or
            a config of DeepSpeed, torchtitan, accelerate, Axolotl, LLaMA-Factory or
            torchtune.
        overrides: plan keys that the files do not specify, e.g. `cluster.nodes=4`.
        arguments: the script's positional arguments.
        others: more files of the same job, such as its DeepSpeed config.

    Raises:
        PlanError: the files describe no supported job.

    >>> import_plan("pretrain.sh", ["cluster.nodes=4"]).text  # doctest: +SKIP
    """
    paths = [Path(file_path) for file_path in (path, *others)]
    parsed_overrides = [parse_override(override) for override in overrides]
    builder = PlanBuilder(paths[0].name)
    for override in parsed_overrides:
        builder.set(override.key, override.value)
    # From here on, no reader can replace a value that the user set.
    builder.user_keys = frozenset(builder.values)
    try:
        _read_job(_collect_files(paths, arguments), arguments, builder)
    except RecursionError:
        issue = PlanIssue("file", "is nested too deeply", "", 1, 1)
        raise PlanError([issue], os.fspath(path)) from None
    # `builder.set` ignores None, so removals can only be applied after reading.
    removed_keys = [override.key for override in parsed_overrides if override.value is None]
    builder = builder.copy_without(*removed_keys)
    issues = tuple(builder.issues) or _drop_invalid_keys(builder)
    if not issues and builder.may_resize:
        builder = resize_to_fit(builder)
    return Imported(builder.to_text(), issues, builder.warnings())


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
        and not key.startswith(_REQUIRED_KEY_PREFIXES)
    ]
