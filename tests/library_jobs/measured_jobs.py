"""The peaks and bytes that real libraries had on the mock GPU, next to today's predictions.

Only a real run writes `measured.json`, with the packages of `make test-cuda` and bitsandbytes:

    python -m tests.library_jobs.measured_jobs 1000 1040   # measures the seeds that it lacks
    python -m tests.library_jobs.measured_jobs             # prints the errors of all jobs
"""

# ruff: noqa: T201 - it is also a script

import json
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from rehearsal import Plan, simulate, validate_in_library
from rehearsal.calibration.from_training.one_rank_traffic import predict_traffic
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.library_jobs.random_jobs import draw_job
from tests.programs.command_line import build_parser

PATH = Path(__file__).with_name("measured.json")


class Score(NamedTuple):
    """A job's errors as predicted / measured - 1, its verdict, and whether it was OOM."""

    allocated: float
    reserved: float | None
    bytes: float
    fits: str
    is_oom: bool


def read_jobs():
    return json.loads(PATH.read_text("utf-8")) if PATH.exists() else {}


def measure_job(plan):
    run = validate_in_library(plan)
    return {
        "allocated_bytes": run.peak_memory.measured,
        "reserved_bytes": run.mock.reserved.measured,
        "collective_bytes": round(sum(size * count for (*_, size), count in run.measured.items())),
        "retries": run.mock.num_retries,
        "oom_step": run.mock.oom_step,
        "plan": plan,
    }


def store_job(name, job):
    jobs = read_jobs() | {name: job}
    lines = (f"{json.dumps(key)}: {json.dumps(jobs[key])}" for key in sorted(jobs))
    PATH.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")


def score_job(job):
    """Predict a stored job. One that is OOM has no reserved peak on its GPU."""
    plan, is_oom = Plan.from_mapping(job["plan"]), job["oom_step"] is not None
    result = simulate(plan, engine="analytical")
    num_bytes = sum(volume.bytes for volume in predict_traffic(resolve_plan(plan)).values())
    return Score(
        allocated=result.memory.allocated / job["allocated_bytes"] - 1,
        reserved=None if is_oom else result.memory.reserved / job["reserved_bytes"] - 1,
        bytes=num_bytes / job["collective_bytes"] - 1,
        fits=result.fits,
        is_oom=is_oom,
    )


def format_summary(scores):
    reserved = [abs(score.reserved) for score in scores if not score.is_oom] or [0]
    verdicts = [score.fits for score in scores if score.is_oom]
    return (
        f"{len(scores)} jobs: {sum(abs(score.allocated) <= 0.05 for score in scores)} allocated"
        f" peaks within 5 % (mean {fmean(abs(score.allocated) for score in scores):.1%}),"
        f" {sum(abs(score.bytes) <= 0.02 for score in scores)} byte counts within 2 %, reserved"
        f" peaks {fmean(reserved):.1%} off; {verdicts.count('yes')} of {len(verdicts)} OOMs fit"
    )


def main(arguments):
    names = [str(seed) for seed in range(*arguments)] if arguments else read_jobs()
    scores = []
    for name in names:
        if name not in read_jobs():
            store_job(name, measure_job(draw_job(int(name))))
        scores.append(score := score_job(read_jobs()[name]))
        reserved = "OOM" if score.is_oom else f"{score.reserved:+.1%}"
        print(
            f"{name:>6} allocated {score.allocated:+6.1%}  reserved {reserved:>6}"
            f"  bytes {score.bytes:+6.1%}  fits: {score.fits}",
            flush=True,
        )
    print(format_summary(scores))


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument(
        "seeds",
        metavar="SEED",
        type=int,
        nargs="*",
        help="the first seed, and the one after the last",
    )
    options = parser.parse_args()
    main(options.seeds)
