"""Find the job in a log, and read the configuration that its libraries printed."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from rehearsal.simulator.interop.logs.lines import LogLine, search_lines, split_log
from rehearsal.simulator.interop.logs.megatron import read_arguments
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.interop.logs.torchtitan import parse_torchtitan_log
from rehearsal.simulator.interop.logs.trainer import parse_trainer_log
from rehearsal.simulator.interop.logs.verl import CONFIG_START, parse_verl_job

_CONFIGURATION_MARKER = re.compile(
    r"micro_batch_size\s\.{3}|DeepSpeedEngine\sconfiguration|print_user_config|device\smesh\swith"
    r"|Running\swith\s(configs|args):|batch\ssize\sper\sdevice\s=|adam_epsilon=\d|Namespace\(\w+="
    r"|\[axolotl"
)
_JOB_START = re.compile(
    r"-{9} arguments -{9}|Starting job: |\bcmd = |run sh: `|Process rank: "
    r"|(?:parameters|[aA]rgs:?|arguments:?) \w*(?:Arguments|Config)\(|^\w*TrainingArguments\("
)
_TRAINING_START = re.compile(
    r"\* Running training|Training starts at step|elapsed time per iteration|\{'loss':|Traceback \("
)
_GPU_NAME = (
    r"(?:CUDA capacity: |GPU capacity: |Unsloth.*GPU: |\\ {3}/\| +)(?:GPU: )?"
    r"((?:NVIDIA|Tesla|AMD) [\w -]+?)(?: with | \(|\. )"
)
_MAX_JOBS = 4  # whose configurations are read


def parse_log(text: str) -> PrintedJob | None:
    """Return the last job whose configuration is in a log, or None if there is none."""
    if CONFIG_START in text and (job := parse_verl_job(lines := split_log(text))).verl:
        gpu_name = search_lines(lines, _GPU_NAME)
        return replace(job, gpu_name=gpu_name[1] if gpu_name else "")
    if not _CONFIGURATION_MARKER.search(text):
        return None
    parts = _split_jobs(split_log(text))[-_MAX_JOBS:]
    jobs = [
        (lines[0].number, job) for lines in parts if (job := _parse_job(lines)).has_configuration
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


def _split_jobs(lines: Sequence[LogLine]) -> list[list[LogLine]]:
    """Split a log wherever a job starts up after another has begun to train or has failed."""
    jobs: list[list[LogLine]] = []
    has_trained = False
    for line in lines:
        if not jobs or (has_trained and _JOB_START.search(line.text)):
            jobs.append([])
            has_trained = False
        has_trained = has_trained or bool(_TRAINING_START.search(line.text))
        jobs[-1].append(line)
    return jobs


def _parse_job(lines: Sequence[LogLine]) -> PrintedJob:
    gpu_name = search_lines(lines, _GPU_NAME)
    job = PrintedJob(
        megatron=read_arguments("\n".join(line.text for line in lines)),
        gpu_name=gpu_name[1] if gpu_name else "",
    )
    return job.merge(parse_torchtitan_log(lines)).merge(parse_trainer_log(lines))
