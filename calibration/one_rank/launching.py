"""Start the exported programs of a one-rank job, measure them, and stop them."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

from rehearsal.calibration.one_rank.result_file import OneRankResult
from rehearsal.calibration.one_rank.turns import Loop, LoopEndedError, Measured, measure_in_turns
from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.topologies.units import Seconds

JOB_VARIABLE = "REHEARSAL_ONE_RANK_JOB"
CONNECTION_VARIABLE = "REHEARSAL_ONE_RANK_CONNECTION"

_RANK_COMMAND = (sys.executable, "-m", "rehearsal.calibration.one_rank.rank")
_EXIT_TIMEOUT: Seconds = 5.0
_LOG_TAIL_LINES = 25


def measure_job(
    folder: Path, job: Mapping[str, Any], num_steps: int, arguments: Sequence[str]
) -> OneRankResult:
    """Run the programs in `folder` that `job` lists, with `arguments` appended to their own.

    Raises:
        RunError: A program failed. The message ends with its output.
    """
    measured: list[Measured] = []
    is_gpu = job["device"] == "cuda"
    for runs in job["groups"]:
        loops: list[Loop] = []
        try:
            with ExitStack() as stack:
                loops += (stack.enter_context(_start(folder, job | run, arguments)) for run in runs)
                measured += measure_in_turns(loops, num_steps, is_gpu=is_gpu)
        except LoopEndedError as error:
            program = folder / runs[loops.index(error.args[0])]["program"]
            lines = program.with_suffix(".log").read_text("utf-8", "replace").splitlines()
            problem = f"{program.name} ended before it was measured. Its last output:"
            raise RunError("\n".join([problem, *lines[-_LOG_TAIL_LINES:]])) from None
    depths = [findings.depth for findings in measured]
    # Only reading validates, so that a doubtful value does not discard the measurements.
    return OneRankResult.model_construct(
        settings=job["settings"], is_gpu=is_gpu, environment=measured[0].environment, runs=depths
    )


@contextmanager
def _start(folder: Path, run: Mapping[str, Any], arguments: Sequence[str]) -> Iterator[Loop]:
    """Start one program. Closing its connection stops it."""
    program = folder / run["program"]
    arguments = [str(program), *run["arguments"], *arguments]
    command = [*_RANK_COMMAND, *arguments]
    if program.suffix == ".sh":
        replace_torchrun = f'torchrun() {{ {shlex.join(_RANK_COMMAND)} "$@"; }}; source "$0"'
        command = ["bash", "-c", replace_torchrun, *arguments]
    ours, theirs = Pipe()
    variables = {JOB_VARIABLE: json.dumps(run), CONNECTION_VARIABLE: str(theirs.fileno())}
    # What the scripts of several nodes, and of torchtitan 0.2.2, ask of their caller.
    variables |= {"MASTER_ADDR": "127.0.0.1", "NODE_RANK": "0"}
    defaults = {"CONFIG_FILE": os.devnull, "OMP_NUM_THREADS": "1"}  # the second as under torchrun
    if run["device"] == "cpu":
        variables["CUDA_VISIBLE_DEVICES"] = ""
    with theirs, program.with_suffix(".log").open("wb") as log:
        process = subprocess.Popen(  # noqa: S603 - the user's own job
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=defaults | os.environ | variables,
            pass_fds=[theirs.fileno()],
            process_group=0,  # so that its data loaders can be stopped with it
        )
    try:
        yield Loop([ours], run["layers"], run["is_host_probe"])
    finally:
        ours.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_EXIT_TIMEOUT)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
