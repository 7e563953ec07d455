"""Measure the CPU time of scoring the published measurements, relative to a prediction.

It compares the CPU time of scoring the first release's files with that of one process that predicts
GPT-3 on 512 GPUs.

    python benchmarks/scoring.py [--repeats 3] [FILE...]
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

from bench_utils import format_median_range, format_ratio, run_interleaved, time_process

ROOT = Path(__file__).parent.parent
PUBLISHED_DIR = ROOT / "calibration" / "published"
PLAN = ROOT / "plans" / "gpt-175b-512gpu.toml"
ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}
SIMULATE = [sys.executable, "-m", "rehearsal"]
FIRST_RELEASE_COMMIT = "a0c9be1"  # the goal covers today's versions of this release's files


def main() -> None:
    """Print the CPU time of `simulate score` relative to one cold-start prediction."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("files", metavar="FILE", nargs="*", type=Path)
    options = parser.parse_args()
    files = options.files or _first_release_files()
    samples = run_interleaved(
        {
            name: lambda command=command: time_process(command, environment=ENVIRONMENT)
            for name, command in {
                "before": [*SIMULATE, str(PLAN)],
                "score": [*SIMULATE, "score", *map(str, files)],
                "after": [*SIMULATE, str(PLAN)],
            }.items()
        },
        options.repeats,
    )
    score_times = [sample.cpu for sample in samples["score"]]
    cold_times = [
        (before.cpu + after.cpu) / 2
        for before, after in zip(samples["before"], samples["after"], strict=True)
    ]
    print(f"{len(files)} files, {options.repeats} repeats, median (min … max) of CPU time")
    print(f"  a cold prediction  {format_median_range(cold_times)} s")
    print(f"  all scores         {format_median_range(score_times)} s")
    print(f"  ratio              {format_ratio(score_times, cold_times, '.1f')}")


def _first_release_files() -> list[Path]:
    """Return the score files that were in the first release."""
    tree = f"{FIRST_RELEASE_COMMIT}:calibration/published"
    listing = subprocess.run(
        ["git", "ls-tree", "--name-only", tree],
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    )
    names = listing.stdout.split()
    return [PUBLISHED_DIR / name for name in names if name.endswith(".toml")]


if __name__ == "__main__":
    main()
