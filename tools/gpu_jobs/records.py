"""Read the jobs, and read and write the files of their results.

A results file is gzipped JSON Lines. The first line has the format's `version` and the machine's
`conditions`. Each further line is the result of one job, and replaces any earlier one.
"""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.calibration.data_folders import GPU_JOBS_DIR
from rehearsal.simulator.planning.plan import Plan

Job = Mapping[str, Any]
JobResult = Mapping[str, Any]
"""The figures of a job, or its `error`, or the message of its `oom`."""

RESULTS_VERSION = 1
RESULTS_DIR = Path(__file__).with_name("results")
_JOBS_FILE = Path(__file__).with_name("jobs.json")


class Results(NamedTuple):
    """The conditions of a machine, and the result of each job by its ID that did not fail."""

    conditions: Mapping[str, str]
    jobs: Mapping[str, JobResult]


def load_jobs() -> list[Job]:
    """Return all jobs."""
    jobs: list[Job] = json.loads(_JOBS_FILE.read_text("utf-8"))
    return jobs


def build_plan(job: Job, device: str | None = None) -> Plan:
    """Return a job's plan, on another GPU or a machine's profile if `device` names one."""
    overrides = {"cluster.device": device} if device else {}
    if capture := job["plan"]["model"].get("file"):
        overrides["model.file"] = str(GPU_JOBS_DIR / capture)
    return Plan.from_mapping(job["plan"], overrides)


def read_results(path: Path) -> Results:
    """Read a results file.

    Raises:
        ValueError: The file has another format.
    """
    with gzip.open(path, "rt", encoding="utf-8") as file:
        header, *rows = map(json.loads, file)
    if header.get("version") != RESULTS_VERSION:
        raise ValueError(f"its first line must have version {RESULTS_VERSION}")
    return Results(header["conditions"], {row["id"]: row for row in rows if "error" not in row})


def append_line(path: Path, row: Mapping[str, Any]) -> None:
    """Add a line to a results file, which is complete again afterwards."""
    with gzip.open(path, "at", encoding="utf-8") as file:
        file.write(json.dumps(row) + "\n")
