"""Format the results of the jobs as a score file, which `simulate score` reads."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.planning.text.toml_writer import to_toml
from tools.gpu_jobs.records import Job, JobResult, Results, load_jobs

_QUANTITIES = ("step_time_s", "memory_allocated_bytes", "memory_reserved_bytes")
_TIME_DIGITS = 6


def format_score_file(results: Results) -> str:
    """Return a score file for the folder that has the captures. Held-out jobs are not `fit`."""
    conditions = results.conditions
    meta = {
        "title": f"Training jobs on one {conditions['gpu']}",
        "source": ", ".join(f"{name} {value}" for name, value in conditions.items()),
        "seen": "form",
        "chosen": "lists of kernels and their rates, on the rows with fit = true",
        "quantity": "step_time_s",
    }
    jobs = load_jobs()
    rows = [_build_row(job, results.jobs[job["id"]]) for job in jobs if job["id"] in results.jobs]
    base_plan = {"cluster": jobs[0]["plan"]["cluster"]}  # the same in every job
    heading = "Written by `python -m tools.gpu_jobs score RESULTS --write FILE`."
    return to_toml({"meta": meta, "plan": base_plan, "row": rows}, [heading])


def _build_row(job: Job, result: JobResult) -> dict[str, Any]:
    overrides = {
        f"{section}.{key}": value
        for section, table in job["plan"].items()
        for key, value in table.items()
        if section != "cluster"
    }
    row = {"id": job["id"], "fit": not job["held_out"], "set": overrides}
    if "oom" in result:
        return row | {"outcome": "oom"}
    return row | {"measured": {name: round(result[name], _TIME_DIGITS) for name in _QUANTITIES}}
