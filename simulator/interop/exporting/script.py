"""Bash scripts that start a program with torchrun, optionally under Slurm."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping

from rehearsal.simulator.interop.exporting.job import Job
from rehearsal.simulator.interop.names import NCCL_DISABLES

_PORT = 29500  # torchrun's default


def option(name: str, *values: object) -> str:
    """A command-line option, with its values quoted for the shell.

    >>> option("layout", "Et*3|tL")
    "--layout 'Et*3|tL'"
    """
    return shlex.join([f"--{name}", *map(str, values)])


def launch_script(
    job: Job, program: str, groups: Mapping[str, Iterable[str]], environment: Mapping[str, str]
) -> str:
    """A script that runs `program` on every GPU of the job.

    Args:
        job: what to launch.
        program: the arguments of torchrun that name the program, as shell text.
        groups: the program's options as shell text, by the name of their array.
        environment: variables to export.
    """
    # Writers add notes while they yield options, so these come before the comments.
    arrays = {name: list(options) for name, options in groups.items()}
    lines = ["#!/bin/bash", *_slurm_header(job)]
    lines += [f"# {comment}" for comment in job.comments()]
    lines += ["# Arguments of this script are appended to the training command."]
    lines += ["set -euo pipefail", ""]
    variables = dict(environment) | dict(_nccl_variables(job))
    lines += [f"export {name}={shlex.quote(text)}" for name, text in variables.items()]
    lines += _first_node(job)
    for name, options in arrays.items():
        lines += ["", f"{name}=(", *(f"    {each}" for each in options), ")"]
    launcher = "srun torchrun" if job.has_slurm else "torchrun"
    command = [
        f"{launcher} --nnodes {job.nodes} --nproc-per-node {job.per_node}",
        *_rendezvous(job),
        program,
        *(f'"${{{name}[@]}}"' for name in arrays),
        '"$@"',
    ]
    text = "\n".join([*lines, "", " \\\n    ".join(command), ""])
    return text.replace("\n\n\n", "\n\n")


def _slurm_header(job: Job) -> list[str]:
    if not job.has_slurm:
        return []
    # sbatch parses these lines itself, with other quoting rules than the shell's.
    name = re.sub(r"[^A-Za-z0-9._]+", "-", job.plan.title or job.model.name).strip("-")
    return [
        f"#SBATCH --job-name={name[:64] or 'training'}",
        f"#SBATCH --nodes={job.nodes}",
        "#SBATCH --ntasks-per-node=1",
        f"#SBATCH --gpus-per-node={job.per_node}",
        "#SBATCH --exclusive",
    ]


def _nccl_variables(job: Job) -> Iterator[tuple[str, str]]:
    for key, variable in NCCL_DISABLES.items():
        if job.plan.is_written(key) and job.value(key) is False:
            yield variable


def _first_node(job: Job) -> list[str]:
    if job.nodes == 1:
        return []
    if job.has_slurm:
        return ['MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)']
    return [
        "# Run this script on every node.",
        ': "${MASTER_ADDR:?set it to the host name of the first node}"',
        ': "${NODE_RANK:?set it to the index of this node, from 0}"',
    ]


def _rendezvous(job: Job) -> list[str]:
    port = f"${{MASTER_PORT:-{_PORT}}}"
    if job.nodes == 1:
        return ["--standalone"]
    if job.has_slurm:
        endpoint = f'--rdzv-endpoint "$MASTER_ADDR:{port}"'
        return [f'--rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" {endpoint}']
    master = f'--master-addr "$MASTER_ADDR" --master-port "{port}"'
    return [f'--node-rank "$NODE_RANK" {master}']
