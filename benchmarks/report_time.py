"""Measure the CPU time of the README's command, against the same in another checkout.

The time includes the imports, and one prediction for each assumption that the report ranks.

    python benchmarks/report_time.py CHECKOUT [--repeats 9] [--plan FILE]
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path

from bench_utils import (
    checkout_environment,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_process,
)

ROOT = Path(__file__).parents[1]


def main() -> None:
    """Print the CPU time of a report in both checkouts, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--plan", type=Path, default=ROOT / "plans" / "llama3-70b-64gpu.toml")
    options = parser.parse_args()
    # Without -P, the current folder would come before either checkout.
    command = [sys.executable, "-P", "-m", "rehearsal", str(options.plan)]
    runs = {}
    for name, root in {"other": options.checkout, "this": ROOT}.items():
        runs[name] = partial(time_process, command, environment=checkout_environment(root))
    times = cpu_times_by_run(run_interleaved(runs, options.repeats))
    print(f"{options.plan.name}: CPU seconds, x the other checkout")
    for name, values in times.items():
        ratio = format_ratio(values, times["other"], ".2f")
        print(f"  {name:<8}{format_median_range(values):<28}{ratio}")


if __name__ == "__main__":
    main()
