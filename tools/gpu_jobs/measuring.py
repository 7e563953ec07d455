"""Measure each job in a fresh process, so that none inherits memory, settings or a failure."""

from __future__ import annotations

import json
import multiprocessing
import os
import shutil
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from rehearsal.calibration.environment import describe_environment
from tools.gpu_jobs.records import Job, JobResult
from tools.gpu_jobs.stopwatch import Stopwatch, summarize_kernels
from tools.gpu_jobs.training import train

_LIBRARIES = ("transformers", "accelerate", "peft", "torchvision")


def describe_machine() -> dict[str, str]:
    """Return the hardware and the versions of all libraries that the jobs use."""
    versions = {name: metadata.version(name) for name in _LIBRARIES}
    conditions: dict[str, str] = _call_in_fresh_process(describe_environment, "cuda")
    return conditions | versions


def measure_job(job: Job, traces: Path | None) -> JobResult:
    """Return a job's result, and keep its trace in the folder `traces` if that is given."""
    try:
        result = _call_in_fresh_process(_run_job, job, traces)
    except BrokenProcessPool:
        result = {"error": "its process was killed"}
    return {"id": job["id"], **result}


def _call_in_fresh_process(function: Callable[..., Any], *arguments: object) -> Any:
    # The imports take longer than a job, so processes are forked from one that has them. Asking
    # the CUDA driver for a GPU there would make it unusable in the forks.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "transformers.trainer", "peft", "torchvision"])
    with ProcessPoolExecutor(1, context) as pool:
        return pool.submit(function, *arguments).result()


def _run_job(job: Job, traces: Path | None) -> dict[str, Any]:
    with TemporaryDirectory() as folder:
        trace = Path(folder, f"{job['id']}.json")
        stopwatch = Stopwatch(trace)
        try:
            train(job, stopwatch.end_step, Path(folder))
        except torch.OutOfMemoryError as error:
            return {"oom": str(error)}
        except Exception:  # noqa: BLE001 - a failure is a result
            return {"error": traceback.format_exc()}
        if traces:
            shutil.copy(trace, traces)
        return stopwatch.figures | summarize_kernels(json.loads(trace.read_bytes()))
