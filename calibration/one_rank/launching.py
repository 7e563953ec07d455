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
from functools import partial
from itertools import chain
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import click

from rehearsal.calibration.one_rank.result_file import OneRankResult, format_result, to_one_line
from rehearsal.calibration.one_rank.turns import Loop, measure_in_turns
from rehearsal.simulator.process.atomic_write import back_up, write_text
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.units import Seconds

JOB_VARIABLE = "REHEARSAL_ONE_RANK_JOB"
CONNECTION_VARIABLE = "REHEARSAL_ONE_RANK_CONNECTION"

_RANK_COMMAND = (sys.executable, "-m", "rehearsal.calibration.one_rank.rank")
_EXIT_TIMEOUT: Seconds = 5.0
_LOG_TAIL_LENGTH = 300

_Program = Mapping[str, Any]
"""An entry of the job's `groups`, which describes one program."""


class JobRunner:
    """Runs the programs of a job, and rewrites the result after every observation."""

    def __init__(
        self, folder: Path, job: Mapping[str, Any], arguments: Sequence[str], out: Path
    ) -> None:
        """Prepare the programs in `folder` that `job` lists, with `arguments` after their own."""
        self._folder = folder
        self._job = job
        self._arguments = arguments
        self._out = out
        self._is_gpu = job["device"] == "cuda"
        self._loops = {
            program["program"]: self._create_loop(program) for program in chain(*job["groups"])
        }
        self.is_saved = False

    @property
    def result(self) -> OneRankResult:
        """All that has been measured so far."""
        machines = (loop.machine for loop in self._loops.values() if loop.machine)
        machine: dict[str, Any] = next(machines, {"environment": {}})
        # Only reading validates, so that a doubtful value does not discard the measurements.
        return OneRankResult.model_construct(
            settings=self._job["settings"],
            is_gpu=self._is_gpu,
            has_full_length=self._job["version"] > 1,
            runs=[loop.depth for loop in self._loops.values()],
            **machine,
        )

    def measure(self, num_steps: int, *, is_sequential: bool) -> None:
        """Measure the programs. With `is_sequential`, only one at a time uses the device."""
        for programs in self._job["groups"]:
            if is_sequential:
                for program in programs:
                    self._measure_together([program], num_steps)
            else:
                failed_programs = self._measure_together(programs, num_steps)
                for program in failed_programs:
                    click.echo(f"{program['program']} failed; running it again alone.", err=True)
                    self._measure_together([program], num_steps)
            if any(self._loops[program["program"]].depth.find_defect() for program in programs):
                return

    def _create_loop(self, program: _Program) -> Loop:
        return Loop(program["layers"], is_gpu=self._is_gpu, is_host_probe=program["is_host_probe"])

    def _measure_together(self, programs: Sequence[_Program], num_steps: int) -> list[_Program]:
        """Measure programs in turns, and return those that may have failed because of the others.

        Two programs cannot share a GPU that is in exclusive mode, or short of memory.
        """
        with ExitStack() as stack:
            loops = [self._start_loop(stack, programs[0])]
            if loops[0].connections:
                loops += (self._start_loop(stack, program) for program in programs[1:])
            measure_in_turns(loops, num_steps, self._save)
        depths = [loop.depth for loop in loops]
        if len(depths) == 1 or any(depth.has_finite_weights is False for depth in depths):
            return []
        return [
            program
            for program, depth in zip(programs, depths, strict=True)
            if not depth.step_times_s
        ]

    def _start_loop(self, stack: ExitStack, settings: _Program) -> Loop:
        """Start a program and wait for its first step, so that no two compile the same files."""
        program = self._folder / settings["program"]
        logs = Path(f"{self._out.stem}-logs")
        log = self._out.parent / logs / f"{program.stem}.log"
        log.parent.mkdir(exist_ok=True)
        loop = self._loops[settings["program"]] = self._create_loop(settings)
        loop.update(log=to_one_line(str(logs / log.name)))
        connection, process = stack.enter_context(
            start_program(program, {**self._job, **settings}, log, self._arguments)
        )
        loop.connections = [connection]
        loop.describe_exit = partial(describe_exit, process, log)
        with show_elapsed_time(f"starting {program.name}"):
            loop.wait_for_start()
        return loop

    def _save(self) -> None:
        # An earlier result stays in place until a program has taken a step.
        loops = self._loops.values()
        if any(loop.machine or loop.depth.has_finite_weights is False for loop in loops):
            if not self.is_saved:
                back_up(self._out)
            write_text(self._out, format_result(self.result))
            self.is_saved = True


def describe_exit(process: subprocess.Popen[bytes], log: Path) -> str:
    """Return why a program has ended without reporting an exception."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(_EXIT_TIMEOUT)
    if (code := process.returncode) and code < 0:
        return f"the program was ended by signal {-code} ({signal.strsignal(-code)})"
    if code == 0:
        return "the program ended early, as when a loss scaler skips all steps for their NaNs"
    # The last line may not be enough, as some argument parsers draw a box around their message.
    tail = " ".join(log.read_text("ascii", "ignore").split())[-_LOG_TAIL_LENGTH:]
    return to_one_line(f"the program exited, and its output ends: {tail}")


@contextmanager
def start_program(
    program: Path,
    settings: _Program,
    log_path: Path,
    arguments: Sequence[str] = (),
    environment: Mapping[str, str] = {},
) -> Iterator[tuple[Connection, subprocess.Popen[bytes]]]:
    """Start one program. Closing its connection stops it."""
    arguments = [str(program), *settings["arguments"], *arguments]
    command = [*_RANK_COMMAND, *arguments]
    if program.suffix == ".sh":
        replace_torchrun = f'torchrun() {{ exec {shlex.join(_RANK_COMMAND)} "$@"; }}; source "$0"'
        command = ["bash", "-c", replace_torchrun, *arguments]
    ours, theirs = Pipe()
    variables = {JOB_VARIABLE: json.dumps(settings), CONNECTION_VARIABLE: str(theirs.fileno())}
    # What the scripts of several nodes, and of torchtitan 0.2.2, ask of their caller.
    variables |= {"MASTER_ADDR": "127.0.0.1", "NODE_RANK": "0", "PYTHON": sys.executable}
    variables |= environment
    defaults = {"CONFIG_FILE": os.devnull, "OMP_NUM_THREADS": "1"}  # the second as under torchrun
    defaults |= {"PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"}  # for the log of a crash
    if settings["device"] == "cpu":
        variables["CUDA_VISIBLE_DEVICES"] = ""
    with theirs, log_path.open("wb") as log:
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
        yield ours, process
    finally:
        ours.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_EXIT_TIMEOUT)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
