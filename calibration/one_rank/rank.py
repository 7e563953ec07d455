"""The process that runs one exported training program as rank 0, in place of torchrun.

    python -m rehearsal.calibration.one_rank.rank [TORCHRUN OPTIONS] PROGRAM [ARGUMENTS]

Its environment holds the job's description, and the descriptor of a connection to the driver.
"""

from __future__ import annotations

import argparse
import json
import os
import runpy
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from torch.distributed.run import get_args_parser

from rehearsal.calibration.mock_gpu import is_mock_process
from rehearsal.calibration.mock_gpu.values import install_values
from rehearsal.calibration.one_rank.allocator_history import start_recording
from rehearsal.calibration.one_rank.fake_group import (
    balance_routing,
    draw_local_tokens,
    join_fake_group,
    prepare_fake_group,
)
from rehearsal.calibration.one_rank.launching import CONNECTION_VARIABLE, JOB_VARIABLE
from rehearsal.calibration.one_rank.step_probe import MeasurementFinished, StepProbe
from rehearsal.calibration.one_rank.torchtitan_flavor import use_cpu, use_reduced_flavor

_OWN_GROUP_OPTIONS = {"--fake-process-group", "--comm-backend"}
"""With these, Megatron-LM and torchtitan 0.4 create the group.

If it existed, they would skip the rest of their set-up too: Megatron's stream for CUDA graphs, and
torchtitan's single autograd thread, without which recomputation omits its collectives.
"""


def run_rank(job: Mapping[str, Any], arguments: Sequence[str], connection: Connection) -> None:
    """Run a program in a fake world, until the driver closes the connection."""
    _adopt_arguments(arguments)  # torchtitan reads them as soon as it is imported
    requirements = job.get("requirements", ())
    if _OWN_GROUP_OPTIONS.isdisjoint(arguments):
        join_fake_group(job["world_size"], job["ranks_per_node"])
    else:
        prepare_fake_group(job["world_size"], job["ranks_per_node"])
        os.environ["NGPU"] = str(job["world_size"])  # the size of torchtitan's fake world
    if is_mock_process():
        install_values(has_deepspeed=any(each["name"] == "deepspeed" for each in requirements))
    if job.get("records_allocations"):
        start_recording()
    if tokens := job.get("local_tokens"):
        draw_local_tokens(**tokens)
    if routing := job.get("routing"):
        balance_routing(**routing)
    if flavor := job.get("torchtitan_flavor"):
        if job["device"] == "cpu":
            use_cpu()
        use_reduced_flavor(flavor[0], flavor[1], job["layers"])
    run_probed(arguments, connection, job["device"])


def run_probed(arguments: Sequence[str], connection: Connection, device: str) -> None:
    """Run the program that torchrun's `arguments` name, under a `StepProbe`."""
    launch = _adopt_arguments(arguments)
    program = launch.training_script
    StepProbe(connection, device)
    with suppress(MeasurementFinished):
        if launch.module:
            runpy.run_module(program, run_name="__main__", alter_sys=True)
        else:
            sys.path.insert(0, str(Path(program).absolute().parent))
            runpy.run_path(program, run_name="__main__")


def _adopt_arguments(arguments: Sequence[str]) -> Namespace:
    """Parse torchrun's arguments, and make those of its program this process's own."""
    launch: Namespace = get_args_parser().parse_args(arguments)
    sys.argv = [launch.training_script, *launch.training_script_args]
    return launch


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.parse_known_args(sys.argv[1:2])  # a later `--help` is the program's
    descriptor = int(os.environ[CONNECTION_VARIABLE])
    run_rank(json.loads(os.environ[JOB_VARIABLE]), sys.argv[1:], Connection(descriptor))
