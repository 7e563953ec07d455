"""Launch a job on an emulated network as a user does on a cluster."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork, NamespaceProcess


def start_torchrun(
    network: EmulatedNetwork, arguments: Sequence[str], **popen_kwargs: Any
) -> list[NamespaceProcess]:
    """Start torchrun with one rank on every host, and return its agents."""
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "1"]
    command += ["--nnodes", str(len(network.hosts)), "--master-addr", network.address(0)]
    return [
        network.run(host, [*command, "--node-rank", str(host), *arguments], **popen_kwargs)
        for host in network.hosts
    ]
