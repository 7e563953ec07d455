"""Parse the nodes and GPUs that `#SBATCH` lines and `srun` request."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

from rehearsal.simulator.interop.importing.shell.expansion import ShellVariables

_SBATCH_LINE = re.compile(r"^#SBATCH[ \t]+([^#\r\n]*)", re.MULTILINE)


class SlurmAllocation(NamedTuple):
    """Requested resources; 0 where the script does not say.

    Fields:
        segment: The number of nodes that share an NVLink domain.
    """

    num_nodes: int = 0
    gpus_per_node: int = 0
    tasks_per_node: int = 0
    segment: int = 0

    @property
    def variables(self) -> ShellVariables:
        """The environment that Slurm gives to the script."""
        values = {
            "SLURM_NNODES": self.num_nodes,
            "SLURM_JOB_NUM_NODES": self.num_nodes,
            "SLURM_GPUS_ON_NODE": self.gpus_per_node,
            "SLURM_GPUS_PER_NODE": self.gpus_per_node,
            "SLURM_NTASKS_PER_NODE": self.tasks_per_node,
            "SLURM_NTASKS": self.num_nodes * self.tasks_per_node,
            "SLURM_NPROCS": self.num_nodes * self.tasks_per_node,
        }
        return {name: str(value) for name, value in values.items() if value}

    def with_step(self, command: Sequence[str]) -> SlurmAllocation:
        """Return the resources of an `srun` command within this allocation."""
        srun_options = takewhile(lambda word: word[:1] == "-" or word[:1].isdigit(), command[1:])
        step = _parse_slurm_options(" ".join(srun_options), self.num_nodes)
        return SlurmAllocation(*(new or old for new, old in zip(step, self, strict=True)))


def parse_sbatch_header(script: str) -> SlurmAllocation:
    """Return the resources that the `#SBATCH` lines of a script request."""
    requested = _parse_slurm_options(" ".join(_SBATCH_LINE.findall(script)), 0)
    is_single_node = not requested.num_nodes and requested.gpus_per_node
    return requested._replace(num_nodes=1) if is_single_node else requested  # Slurm's default


def _parse_slurm_options(options: str, num_nodes: int) -> SlurmAllocation:
    def int_option(name: str, short_name: str = "") -> int:
        option_pattern = rf"--{name}(?:=|\s+)" + (rf"|-{short_name}\s*" if short_name else "")
        pattern = rf"(?<!\S)(?:{option_pattern})[\"']?(?:[\w.-]+:)*(\d{{1,6}})(?![\w.])"
        matches = re.findall(pattern, options)
        return int(matches[-1]) if matches else 0

    num_tasks, tasks_per_node = int_option("ntasks", "n"), int_option("n?tasks-per-node")
    num_nodes = (
        int_option("nodes", "N")
        or num_nodes
        or (num_tasks // tasks_per_node if tasks_per_node else 0)
    )
    tasks_per_node = tasks_per_node or (num_tasks // num_nodes if num_nodes else 0)
    gres_counts = re.findall(r"--gres[= ]\S*?gpu(?::[\w.-]+)?:(\d{1,3})\b", options)
    gpus_per_node = (
        (int(gres_counts[-1]) if gres_counts else 0)
        or int_option("gpus-per-node")
        or int_option("gpus", "G") // (num_nodes or 1)
        or int_option("gpus-per-task") * tasks_per_node
    )
    return SlurmAllocation(num_nodes, gpus_per_node, tasks_per_node, int_option("segment"))
