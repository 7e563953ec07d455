"""Chooses the reader for the files of a job."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.importing.cluster_inference import (
    ClusterSize,
    read_nccl_environment,
)
from rehearsal.simulator.interop.importing.deepspeed import read_deepspeed
from rehearsal.simulator.interop.importing.file_formats import (
    SUPPORTED_FORMATS_HINT,
    FileKind,
    file_error,
)
from rehearsal.simulator.interop.importing.finetuning.importer import read_finetuning
from rehearsal.simulator.interop.importing.job_files import CONFIG_SUFFIXES, JobFiles
from rehearsal.simulator.interop.importing.launch_command import (
    MEGATRON_MARKER_OPTIONS,
    TRAINER_MARKER_OPTIONS,
    LaunchCommand,
    infer_launch_size,
    parse_launch_script,
)
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.importer import read_megatron
from rehearsal.simulator.interop.importing.megatron.log import parse_log
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.settings import abbreviate
from rehearsal.simulator.interop.importing.torchtitan import read_torchtitan

_PASS_FILE_HINT = "pass it with --with FILE"


def _read_job(files: JobFiles, arguments: Sequence[str], builder: PlanBuilder) -> None:
    """Fill in a plan from the files of a job.

    Raises:
        PlanError: If the files describe no supported job.
    """
    script = files.get("script")
    launch = (
        parse_launch_script(script, arguments, files.read_sourced_script, builder)
        if script
        else None
    )
    missing = _add_referenced_configs(launch, files) if launch else []
    builder.source_text = "\n".join(
        f"{input_file.path.name}\n{input_file.text}" for input_file in files
    )
    used_kinds = _dispatch_reader(files, launch, builder)
    if not used_kinds and script:
        if missing:
            problem = f"names the config {abbreviate(missing[-1])}, which was not found"
            raise file_error(script.path, problem, _PASS_FILE_HINT)
        problem = (
            "contains no training command with arguments such as --num-layers or"
            " --per_device_train_batch_size"
        )
        raise file_error(script.path, problem, SUPPORTED_FORMATS_HINT)
    for name in missing:
        builder.warn(abbreviate(name), f"this config was not found; {_PASS_FILE_HINT}")
    for input_file in files:
        if input_file.kind not in {*used_kinds, "script"}:
            builder.warn(input_file.path.name, "this file is not used with the others")
    if launch:
        read_nccl_environment(launch.environment, builder)


def _dispatch_reader(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> tuple[FileKind, ...]:
    """Call the reader for the job's library; return the kinds of files it used."""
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
        read_torchtitan(
            torchtitan_config.content if torchtitan_config else {}, options, launch_size(), builder
        )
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
    for text in launch.here_documents[::-1] if launch.options.has("deepspeed") else ():
        if text.lstrip().startswith("{"):
            with suppress(PlanError):  # a missing config gets its own warning
                files.add(text, "deepspeed")


def _add_referenced_configs(launch: LaunchCommand, files: JobFiles) -> list[str]:
    """Load the configs that a command names; return those that are missing."""
    unreferenced = [
        input_file for input_file in files if input_file.kind not in {"script", "deepspeed"}
    ]
    names = launch.configs
    if not names and (name := launch.environment.get("CONFIG_FILE")):
        names = [name]  # torchtitan's run_train.sh reads it
    missing = []
    for name in names:
        config = files.add(name) if name.endswith(CONFIG_SUFFIXES) else None
        if config is None:
            missing.append(name)
        elif config in unreferenced:
            unreferenced.remove(config)
    # A file that the user passed stands in for one of another name.
    return [] if len(unreferenced) >= len(missing) else missing
