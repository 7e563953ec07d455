"""Build Bash scripts that start a program with torchrun or Ray, optionally under Slurm."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping

from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.python_source import python_header
from rehearsal.simulator.interop.nccl_variables import build_nccl_variables
from rehearsal.simulator.memory.nccl_buffers import build_buffer_variables
from rehearsal.simulator.planning.libraries.families.huggingface import (
    TRAINER_OPTIONS,
)

_DEFAULT_MASTER_PORT = 29500  # torchrun's default
_DEFAULT_RAY_PORT = 6379
# `--standalone` would open a second port, from which torchrun unpickles its own state.
_ONE_NODE_OPTIONS = "--rdzv-backend c10d --rdzv-conf store_type=file --local-addr 127.0.0.1"
# torchrun's store listens on all interfaces. Without it, our Python programs host one on loopback.
_NO_TORCHRUN_STORE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"
_RAY_ON_LOOPBACK = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # Ray reads it on Linux too


def format_option(name: str, *values: object) -> str:
    """Format a command-line option, with its values quoted for the shell.

    >>> format_option("layout", "Et*3|tL")
    "--layout 'Et*3|tL'"
    """
    return shlex.join([f"--{name}", *map(str, values)])


def format_trainer_option(key: str, *values: object) -> str:
    """Format the option of Hugging Face's Trainer that `TRAINER_OPTIONS` lists under a key."""
    return format_option(TRAINER_OPTIONS[key], *values)


def build_launch_script(
    job: ExportJob,
    program: str,
    argument_groups: Mapping[str, Iterable[str]],
    environment: Mapping[str, str],
    setup: Iterable[str] = (),
) -> str:
    """Build a script that runs `program` on every GPU of the job.

    Args:
        program: The torchrun arguments that name the program, as shell text.
        argument_groups: The program's options as shell text, by Bash array name.
        environment: Variables to export.
        setup: Lines of shell text that run before the program.
    """
    launcher = "srun torchrun" if job.has_slurm else "torchrun"
    command = [
        f"{launcher} --nnodes {job.num_nodes} --nproc-per-node {job.gpus_per_node}",
        *_rendezvous_options(job),
        program,
    ]
    lines = _master_addr_lines(job)
    if job.num_nodes > 1 and not job.has_slurm:
        lines.append(': "${NODE_RANK:?set it to the index of this node, from 0}"')
    return _build_script(job, command, argument_groups, environment, [*lines, *setup])


def build_ray_script(
    job: ExportJob,
    program: str,
    argument_groups: Mapping[str, Iterable[str]],
    environment: Mapping[str, str],
    setup: Iterable[str],
) -> str:
    """Build a script that joins the job's nodes in a Ray cluster, and runs `program` once."""
    command = [program]  # on one node, the program starts Ray itself
    if job.num_nodes == 1:
        environment = {**environment, **_RAY_ON_LOOPBACK}
    else:
        launcher = "srun ray" if job.has_slurm else "ray"
        command = [
            f'{launcher} symmetric-run --address "$MASTER_ADDR:{_DEFAULT_RAY_PORT}"',
            f"--min-nodes {job.num_nodes} --num-gpus {job.gpus_per_node} --",
            program,
        ]
    lines = [*_master_addr_lines(job), *setup]
    return _build_script(job, command, argument_groups, environment, lines)


def _build_script(
    job: ExportJob,
    command: list[str],
    argument_groups: Mapping[str, Iterable[str]],
    environment: Mapping[str, str],
    setup: Iterable[str],
) -> str:
    # Writers add notes while they yield options, so these come before the comments.
    bash_arrays = {name: list(options) for name, options in argument_groups.items()}
    lines = ["#!/bin/bash", *_slurm_header(job)]
    lines += [f"# {comment}" for comment in job.comments()]
    lines += ["# Arguments of this script are appended to the training command."]
    lines += ["set -euo pipefail", ""]
    variables = dict(environment) | dict(iter_job_variables(job))
    lines += [f"export {name}={shlex.quote(text)}" for name, text in variables.items()]
    lines += setup

    # Each group of options is a Bash array, which needs no line continuations.
    for name, options in bash_arrays.items():
        _end_paragraph(lines)
        lines.append(f"{name}=(")
        lines += [f"    {option}" for option in options]
        lines.append(")")

    # The script's own arguments come last, so that they override the exported options.
    array_expansions = [f'"${{{name}[@]}}"' for name in bash_arrays]
    _end_paragraph(lines)
    lines.append(" \\\n    ".join([*command, *array_expansions, '"$@"']))
    return "\n".join(lines) + "\n"


def _end_paragraph(lines: list[str]) -> None:
    """Append a blank line, unless the last line is already blank."""
    if lines[-1]:
        lines.append("")


def build_python_script(job: ExportJob, source: str) -> str:
    """Return a Python program with its launch command, or a Slurm script that contains it."""
    if job.has_slurm:
        # The delimiter is quoted, so the shell expands nothing, and no line can equal it:
        # a user's text occurs only in one-line string literals.
        path = '"train-$SLURM_JOB_ID.py"'
        setup = ["", f"cat > {path} <<'END_OF_PYTHON'", source + "END_OF_PYTHON"]
        if job.num_nodes == 1:
            setup.insert(0, f"export {_NO_TORCHRUN_STORE}")
        return build_launch_script(job, path, {}, {}, setup)
    launcher = f"{_NO_TORCHRUN_STORE} torchrun {_ONE_NODE_OPTIONS}"
    where = "it"
    if job.num_nodes > 1:
        options = f'--nnodes {job.num_nodes} --node-rank "$NODE_RANK" --master-addr "$MASTER_ADDR"'
        launcher = f"torchrun {options}"
        where = "it on every node"
    command = f"  {launcher} --nproc-per-node {job.gpus_per_node} THIS_FILE"
    header = python_header([*job.comments(), f"Run {where} with:", "", command])
    return f"{header}\n{source}"


def _slurm_header(job: ExportJob) -> list[str]:
    if not job.has_slurm:
        return []
    # sbatch parses these lines itself, with other quoting rules than the shell's.
    name = re.sub(r"[^A-Za-z0-9._]+", "-", job.plan.source.title or job.model.name).strip("-")
    return [
        f"#SBATCH --job-name={name[:64] or 'training'}",
        f"#SBATCH --nodes={job.num_nodes}",
        "#SBATCH --ntasks-per-node=1",
        f"#SBATCH --gpus-per-node={job.gpus_per_node}",
        "#SBATCH --exclusive",
    ]


def iter_job_variables(job: ExportJob) -> Iterator[tuple[str, str]]:
    """Yield the environment variables that configure NCCL and the allocator as the plan does."""
    yield from job.allocator_variables.items()
    yield from job.socket_variables.items()
    all_reduce, _, window = job.nccl_algorithm
    buffer_variables = build_buffer_variables(job.plan, window)
    yield from build_nccl_variables(job.plan.cluster, all_reduce, buffer_variables).items()


def _master_addr_lines(job: ExportJob) -> list[str]:
    if job.num_nodes == 1:
        return []
    if job.has_slurm:
        return ['MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)']
    return [
        "# Run this script on every node.",
        ': "${MASTER_ADDR:?set it to the host name of the first node}"',
    ]


def _rendezvous_options(job: ExportJob) -> list[str]:
    port = f"${{MASTER_PORT:-{_DEFAULT_MASTER_PORT}}}"
    if job.num_nodes == 1:
        return [_ONE_NODE_OPTIONS]
    if job.has_slurm:
        # srun starts the same command on every node, so the rendezvous assigns the node ranks.
        endpoint = f'--rdzv-endpoint "$MASTER_ADDR:{port}"'
        return [f'--rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" {endpoint}']
    master_options = f'--master-addr "$MASTER_ADDR" --master-port "{port}"'
    return [f'--node-rank "$NODE_RANK" {master_options}']
