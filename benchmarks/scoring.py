"""What do all published scores cost, in whole predictions?

CPU time of a process that scores the files of the first release, against one that
predicts GPT-3 on 512 devices.

    python benchmarks/scoring.py [--repeats 3] [FILE...]
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

from measuring import interleaved, process, ratios, spread

ROOT = Path(__file__).parent.parent
PUBLISHED = ROOT / "calibration" / "published"
PLAN = ROOT / "plans" / "gpt-175b-512gpu.toml"
ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}
SIMULATE = [sys.executable, "-m", "rehearsal"]
RELEASE = "a0c9be1"
"""The first one: the goal is about its files, as they are today."""


def main() -> None:
    """Measure, and print the ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("files", metavar="FILE", nargs="*", type=Path)
    given = parser.parse_args()
    files = given.files or _released()
    samples = interleaved(
        {
            name: lambda command=command: process(command, environment=ENVIRONMENT)
            for name, command in {
                "before": [*SIMULATE, str(PLAN)],
                "score": [*SIMULATE, "score", *map(str, files)],
                "after": [*SIMULATE, str(PLAN)],
            }.items()
        },
        given.repeats,
    )
    score = [sample.cpu for sample in samples["score"]]
    cold = [(a.cpu + b.cpu) / 2 for a, b in zip(samples["before"], samples["after"], strict=True)]
    print(f"{len(files)} files, {given.repeats} repeats, median (min … max) of CPU time")
    print(f"  a cold prediction  {spread(cold)} s")
    print(f"  all scores         {spread(score)} s")
    print(f"  ratio              {spread(ratios(score, cold), '.1f')}")


def _released() -> list[Path]:
    """Score files that the first release had."""
    tree = f"{RELEASE}:calibration/published"
    listed = subprocess.run(
        ["git", "ls-tree", "--name-only", tree],
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    )
    names = listed.stdout.split()
    return [PUBLISHED / name for name in names if name.endswith(".toml")]


if __name__ == "__main__":
    main()
