"""This process's position in a job that torchrun or Slurm's srun has started."""

from __future__ import annotations

import os
import re
import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rehearsal.calibration.torch_engine.errors import UnrunnableError

_PORTS = range(20_000, 30_000)  # below Linux's ephemeral ports
_STEPS_PER_JOB = 16  # that get ports of their own


class Launch(NamedTuple):
    """What the launcher says about this process.

    Fields:
        rank: in the launcher's numbering.
        size: number of processes [1].
        node: the same for all processes of a node.
        local_rank: number within the node; None if the launcher does not say.
        address, port: of the rendezvous store.
    """

    rank: int
    size: int
    node: str
    local_rank: int | None
    address: str
    port: int


def launch_of(environment: Mapping[str, str] = os.environ) -> Launch | None:
    """The launch that the environment describes; None for a process on its own.

    Raises:
        UnrunnableError: a variable is missing or is not a number.
    """

    def number(name: str) -> int:
        value = text(name)
        if not value.isdecimal():
            raise UnrunnableError(f"{name} must be a whole number, got {value!r}")
        return int(value)

    def text(name: str) -> str:
        if not environment.get(name):
            raise UnrunnableError(
                f"the environment describes a distributed job, but {name} is not set;"
                " set it, or launch with torchrun or srun"
            )
        return environment[name]

    if "RANK" in environment and "WORLD_SIZE" in environment:
        return Launch(
            number("RANK"),
            number("WORLD_SIZE"),
            environment.get("GROUP_RANK") or socket.gethostname(),
            number("LOCAL_RANK") if "LOCAL_RANK" in environment else None,
            text("MASTER_ADDR"),
            number("MASTER_PORT"),
        )
    # A batch script has SLURM_PROCID and SLURM_NTASKS too, but only srun sets this one.
    if environment.get("SLURM_STEP_NUM_TASKS", "1") == "1":
        return None
    step = _STEPS_PER_JOB * number("SLURM_JOB_ID") + number("SLURM_STEP_ID")
    return Launch(
        number("SLURM_PROCID"),
        number("SLURM_STEP_NUM_TASKS"),
        text("SLURM_NODEID"),
        number("SLURM_LOCALID"),
        environment.get("MASTER_ADDR") or first_host(text("SLURM_STEP_NODELIST")),
        number("MASTER_PORT") if "MASTER_PORT" in environment else _PORTS[step % len(_PORTS)],
    )


def is_first_process() -> bool:
    """Whether this process prints and writes results."""
    launch = launch_of()
    return launch is None or launch.rank == 0


def first_host(nodes: str) -> str:
    """First name in a Slurm host list.

    >>> first_host("rack[2-3]-gpu[007-009,012],login1"), first_host("a1,b[1-2]")
    ('rack2-gpu007', 'a1')
    """
    return re.sub(r"\[(\d+)[^]]*\]", r"\1", nodes).partition(",")[0]


def positions(nodes: Sequence[str]) -> list[tuple[int, int]]:
    """Each process's node number and its number within that node.

    >>> positions("abab")
    [(0, 0), (1, 0), (0, 1), (1, 1)]
    """
    numbers = {node: number for number, node in enumerate(dict.fromkeys(nodes))}
    seen: Counter[str] = Counter()
    found = []
    for node in nodes:
        found.append((numbers[node], seen[node]))
        seen[node] += 1
    return found


def plan_order(nodes: Sequence[str], workers: int, worker_nodes: int) -> list[int]:
    """The launcher's rank of each of a plan's processes: workers first, then servers.

    Workers are the first processes of each node, so a server that is launched beside
    them stays on its node and does not shift them.

    Args:
        nodes: of the processes, in the launcher's order.
        workers: processes that compute [1].
        worker_nodes: nodes that have workers; further ones are dedicated servers [1].

    >>> plan_order("aaabbb", workers=4, worker_nodes=2)
    [0, 1, 3, 4, 2, 5]
    """
    place = positions(nodes)
    ranks = sorted(range(len(nodes)), key=lambda r: (place[r][0] >= worker_nodes, place[r][1]))
    parts = ranks[:workers], ranks[workers:]
    return [rank for part in parts for rank in sorted(part, key=place.__getitem__)]
