"""Reject a job whose files set a node, GPU or batch count below 1, or a huge number."""

from __future__ import annotations

import re
from itertools import pairwise

from rehearsal.parsing.long_numbers import find_long_number, iter_long_numbers
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.importing.job_files import InputFile, JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.value_parsing import parse_int

_COUNTS_BY_PLAN_KEY = {
    "cluster.nodes": ("nnodes", "num_nodes", "num_machines", "nodes"),
    "cluster.gpus_per_node": ("nproc_per_node", "num_gpus", "num_processes"),
    "batch.micro": (
        *("per_device_train_batch_size", "micro_batch_size", "train_micro_batch_size_per_gpu"),
        *("micro_train_batch_size", "training.local_batch_size"),
    ),
    "batch.global": ("gradient_accumulation_steps", "train_batch_size", "global_batch_size"),
    "model.sequence_length": ("seq_length", "sequence_len", "cutoff_len", "training.seq_len"),
    "parallelism.tensor": ("tensor_model_parallel_size", "parallelism.tensor_parallel_degree"),
    "parallelism.pipeline": (
        "pipeline_model_parallel_size",
        "parallelism.pipeline_parallel_degree",
    ),
}
_AUTOMATIC_AT_MINUS_ONE = {"num_nodes", "num_gpus", "global_batch_size"}
_IDENTIFIER_OPTION = re.compile(
    r"(?i)(?:id|name|tag|hash|sha|commit|revision|seed|key|masks?|bind|taskset|dir|path)$"
)
_SBATCH_NODES = re.compile(r"^#SBATCH[ \t]+(?:--nodes[= ]+|-N ?)(-?\d+)\b", re.MULTILINE)


def check_counts(files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder) -> None:
    """Check the node, GPU and batch counts of a job, unless the user has replaced them.

    Raises:
        PlanError: A count is below 1, or an option of the training command is too long a number.
    """
    if launch and (script := files.get("script")):
        _check_option_numbers(launch, script)
    for input_file in files:
        values = {} if input_file.printed else dict(flatten_config(input_file.content))
        for key, names in _COUNTS_BY_PLAN_KEY.items():
            if key in builder.user_keys:
                continue
            for name in names:
                if launch and input_file.kind == "script":
                    count = parse_int(_get_stated_count(name, input_file, launch))
                else:
                    count = parse_int(values.get(name))
                is_automatic = count == -1 and name in _AUTOMATIC_AT_MINUS_ONE
                if count is not None and count < 1 and not is_automatic:
                    problem = f"is {count}, but must be at least 1"
                    hint = f"correct it, or add --set {key}=…"
                    issue = PlanIssue(name, problem, hint, _find_line(name, input_file.text), 1)
                    raise PlanError([issue], str(input_file.path))


def _check_option_numbers(launch: LaunchCommand, script: InputFile) -> None:
    """Reject a number that is too long as the value of an option, unless it is an identifier."""
    words = [*launch.slurm.options.split(), *launch.words]
    parts = [part for word in words for part in word.split("=")]
    for name, value in pairwise(parts):
        if not value.isdecimal() or _IDENTIFIER_OPTION.search(name):
            continue
        if number := find_long_number(value):
            # The script lacks it if it comes from an argument or a sourced file.
            copies = (copy for copy in iter_long_numbers(script.text) if copy.digits == value)
            number = next(copies, number)
            issue = PlanIssue("file", number.problem, "", number.line, number.column)
            raise PlanError([issue], str(script.path))


def _get_stated_count(name: str, script: InputFile, launch: LaunchCommand) -> str | None:
    if name == "nodes":
        return "".join(_SBATCH_NODES.findall(script.text)[-1:])
    is_variable = name in {"nnodes", "nproc_per_node"} and name.upper() in launch.context.exported
    variable = launch.environment.get(name.upper()) if is_variable else None
    return launch.options.peek(name.replace("_", "-")) or launch.overrides.get(name) or variable


def _find_line(name: str, text: str) -> int:
    """Return the number of the last line that has a setting's name, or else 1."""
    pattern = re.compile(name.rpartition(".")[2].replace("_", "[-_]"), re.IGNORECASE)
    lines = enumerate(text.split("\n"), start=1)
    return max((number for number, line in lines if pattern.search(line)), default=1)
