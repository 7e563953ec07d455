"""Find the last launch in a log, and read the configuration that its libraries printed.

A launch includes all start-up messages of its processes, and may run several training loops.
`timed_jobs` reads the step times of each loop.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from math import ceil

from rehearsal.simulator.interop.logs import megatron, torchtitan, trainer, verl
from rehearsal.simulator.interop.logs.lines import LogLine, iter_lines, search_lines
from rehearsal.simulator.interop.logs.printed_job import PrintedJob

_CONFIGURATION = f"{megatron.CONFIGURATION}|{torchtitan.CONFIGURATION}|{trainer.CONFIGURATION}"
_START_UP = re.compile(f"{megatron.START_UP}|{torchtitan.START_UP}|{trainer.START_UP}")
_TRAINING_OR_FAILURE = re.compile(
    rf"{megatron.TRAINING}|{torchtitan.TRAINING}|{trainer.TRAINING}|Traceback \("
)
_GPU_NAME = (
    r"(?:CUDA capacity: |GPU capacity: |Unsloth.*GPU: |\\ {3}/\| +)(?:GPU: )?"
    r"((?:NVIDIA|Tesla|AMD) [\w -]+?)(?: with | \(|\. )"
    r"(?:.{0,30}?(\d{1,3}\.\d+) ?Gi?B)?"
)
_MAX_JOBS = 4  # whose configurations are read


def parse_log(text: str) -> PrintedJob | None:
    """Return the last job whose configuration is in a log, or None if there is none."""
    lines = list(iter_lines(text))
    log = verl.read_verl_log(lines)
    if log.config or log.steps:
        return PrintedJob(verl=log.config, verl_log=log, gpu_name=_find_gpu_name(lines))
    if not search_lines(lines, _CONFIGURATION):
        return None
    launches = _split_launches(lines)[-_MAX_JOBS:]
    jobs = [
        (part[0].number, job) for part in launches if (job := _parse_job(part)).has_configuration
    ]
    if not jobs:
        return None
    line_number, job = jobs[-1]
    if len(jobs) > 1:
        warning = (
            "the log has several jobs",
            f"the last one, from line {line_number}, is imported",
        )
        return replace(job, warnings=(*job.warnings, warning))
    return job


def _split_launches(lines: Sequence[LogLine]) -> list[list[LogLine]]:
    """Split a log wherever a job starts up after another has begun to train or has failed."""
    jobs: list[list[LogLine]] = []
    has_trained = False
    for line in lines:
        if not jobs or (has_trained and _START_UP.search(line.text)):
            jobs.append([])
            has_trained = False
        has_trained = has_trained or bool(_TRAINING_OR_FAILURE.search(line.text))
        jobs[-1].append(line)
    return jobs


def _parse_job(lines: Sequence[LogLine]) -> PrintedJob:
    job = PrintedJob(megatron=megatron.read_arguments(lines), gpu_name=_find_gpu_name(lines))
    return job.merge(torchtitan.parse_torchtitan_log(lines)).merge(trainer.parse_trainer_log(lines))


def _find_gpu_name(lines: Sequence[LogLine]) -> str:
    match = search_lines(lines, _GPU_NAME)
    if match and match[2] and "GeForce" in match[1]:  # some have two sizes under one name
        return f"{match[1]} {ceil(float(match[2]))}GB"
    return match[1] if match else ""
