"""Choose the importer of an RL job."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from rehearsal.simulator.interop.importing.job_files import FileKind, JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.rl.nemo_rl import find_nemo_rl_config, read_nemo_rl
from rehearsal.simulator.interop.importing.rl.openrlhf import is_openrlhf_job, read_openrlhf
from rehearsal.simulator.interop.importing.rl.slime import is_slime_job, read_slime
from rehearsal.simulator.interop.importing.rl.unknown_tools import (
    refuse_named_tool,
    refuse_rl_settings,
)
from rehearsal.simulator.interop.importing.rl.verl import is_verl_job, read_verl
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.logs.megatron import to_options
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.planning.libraries.tools.hf_trainer import HF_TRAINER
from rehearsal.simulator.planning.libraries.tools.trl import TRL
from rehearsal.simulator.planning.text.file_reader import file_error

_TRL_GRPO_OPTION = re.compile(r"num.generations|max.completion.length|reward.funcs|use.vllm")


def read_rl_tool(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> tuple[FileKind, ...]:
    """Import a job of a tool that is built for RL, if it is one; return the file kinds used.

    The GRPO of TRL and ms-swift extends their fine-tuning, whose importers read it.

    Raises:
        PlanError: It is the job of a tool that has no importer.
    """
    if is_verl_job(files, launch):
        read_verl(files, launch, builder)
        return ("verl",)
    if files.printed.verl_log and (log := files.get("log")):
        hint = "import verl's script or config, and pass this log with --with"
        raise file_error(log.path, "has verl's metrics, but no printed configuration", hint)
    if config := find_nemo_rl_config(files, launch):
        read_nemo_rl(config, files, launch, builder)
        return ("nemo-rl",)
    command = launch.options if launch else CommandOptions([])
    if files.printed.megatron:
        command, _ = to_options(files.printed.megatron)
    if is_slime_job(command):
        read_slime(command, files, launch, builder)
        return ("script",)
    if launch and is_openrlhf_job(launch):
        read_openrlhf(files, launch, builder)
        return ("script",)
    if "training.objective" not in builder.user_keys:
        commands: list[Sequence[str]] = [list(command.unread_names())]
        if launch:
            commands += launch.script_commands
        for words in commands:
            refuse_named_tool(" ".join(words), Path(builder.source))
    return ()


def refuse_unread_rl(files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder) -> None:
    """Raise `PlanError` if a job has RL options, but was imported without generation.

    A known tool's own options state its method, and so does the user's `training.objective`.
    TRL is also assumed from a pin or a program's name, so its GRPO options have to confirm it.
    """
    tool = TOOLS.get(str(builder.values.get("training.tool")), HF_TRAINER)
    is_known = tool is not HF_TRAINER and (
        tool.family != TRL.family or _TRL_GRPO_OPTION.search(builder.source_text)
    )
    is_refused = any(issue.key == "training.objective" for issue in builder.issues)
    if "training.objective" in builder.user_keys or is_known or is_refused:
        return
    for file in files:
        settings = {**dict(flatten_config(file.content)), **files.printed.settings}
        if launch and file.kind == "script":
            settings |= CommandOptions(launch.words).consume_unread() | launch.overrides
        refuse_rl_settings(settings, file.path)
