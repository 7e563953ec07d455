"""Shared helpers for interleaved benchmark runs and their statistics.

Variants alternate (a b a b ...), so that a drift in machine speed affects all of them. Each round
gives one ratio, and the median ratio is reported.
"""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from matplotlib import get_cachedir

from benchmarks import ROOT

BASELINE = "import numpy, simpy"
# A child's peak RSS starts at its parent's, so a small process must start it.
_LAUNCHER = """
import os, sys, time
start = time.perf_counter()
silence = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
pid = os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ, file_actions=silence)
_, status, usage = os.wait4(pid, 0)
print(usage.ru_utime + usage.ru_stime, time.perf_counter() - start, usage.ru_maxrss)
sys.exit(os.waitstatus_to_exitcode(status))
"""


@dataclass(frozen=True, slots=True)
class BenchmarkSample:
    """CPU and wall seconds, units of work and peak RSS [B] of one repetition."""

    cpu: float
    wall: float
    count: float = 1.0
    peak_rss: int = 0


def time_function(function: Callable[[], float]) -> BenchmarkSample:
    """Time one call of `function`, which returns how many units of work it did."""
    gc.collect()
    wall = time.perf_counter()
    cpu = time.process_time()
    work_count = function()
    cpu = time.process_time() - cpu
    wall = time.perf_counter() - wall
    return BenchmarkSample(cpu, wall, work_count)


def time_process(
    command: Sequence[str], *, environment: Mapping[str, str], folder: Path | None = None
) -> BenchmarkSample:
    """Time a child process, and show its messages only if it fails."""
    launcher = [sys.executable, "-S", "-P", "-c", _LAUNCHER, *command]
    variables = {**os.environ, **environment}
    completed = subprocess.run(
        launcher, cwd=folder, env=variables, capture_output=True, text=True, check=False
    )
    if completed.returncode:
        sys.stderr.write(completed.stderr)
        raise subprocess.CalledProcessError(completed.returncode, command)
    cpu, wall, max_rss = completed.stdout.split()
    # macOS reports ru_maxrss in bytes, Linux in KiB.
    rss_unit = 1 if sys.platform == "darwin" else 1024
    return BenchmarkSample(float(cpu), float(wall), peak_rss=rss_unit * int(max_rss))


def checkout_environment(root: Path) -> dict[str, str]:
    """Return the environment in which `python -P` runs these benchmarks on a checkout's code."""
    loader_dir = root.resolve() / ".editable"
    # Python would silently fall back to the installed package.
    if not (loader_dir / "rehearsal").is_dir():
        raise SystemExit(f"{root} is not a checkout of Rehearsal")
    return {"PYTHONPATH": f"{loader_dir}{os.pathsep}{ROOT}", "PYTHONDONTWRITEBYTECODE": ""}


def question_environment(root: Path, cache_dir: str) -> dict[str, str]:
    """Return the environment in which a checkout answers in one process, with its own cache."""
    return checkout_environment(root) | {
        "XDG_CACHE_HOME": cache_dir,
        "MPLCONFIGDIR": get_cachedir(),  # else each run would list all fonts again
        "LOKY_MAX_CPU_COUNT": "1",  # the CPU time of workers would go uncounted
        "OMP_NUM_THREADS": "1",
    }


def time_baseline() -> BenchmarkSample:
    """Time a process that runs `BASELINE`.

    It gets one BLAS thread, because idle ones spin during the import and would flatter each ratio.
    """
    threads = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1")
    environment = {**threads, "PYTHONDONTWRITEBYTECODE": ""}
    return time_process([sys.executable, "-c", BASELINE], environment=environment)


def run_interleaved(
    runs: Mapping[str, Callable[[], BenchmarkSample]], repeats: int
) -> dict[str, list[BenchmarkSample]]:
    """Run all variants round-robin: one warm-up round, then `repeats` timed ones."""
    samples: dict[str, list[BenchmarkSample]] = {name: [] for name in runs}
    for repeat in range(repeats + 1):
        for name, run in runs.items():
            sample = run()
            if repeat:
                samples[name].append(sample)
    return samples


def format_median_range(values: Sequence[float], format_spec: str = ".3g") -> str:
    """Format the median and the range of `values`."""
    if len(values) == 1:
        return f"{values[0]:{format_spec}}"
    low = min(values)
    median_value = median(values)
    high = max(values)
    return f"{median_value:{format_spec}}  ({low:{format_spec}} … {high:{format_spec}})"


def throughputs(samples: Sequence[BenchmarkSample]) -> list[float]:
    """Return each sample's work count per CPU second."""
    return [sample.count / sample.cpu for sample in samples]


def format_ratio(
    numerators: Sequence[float], denominators: Sequence[float], format_spec: str = ".3g"
) -> str:
    """Format the median and the range of the ratios of measurements from the same round."""
    ratios = [a / b for a, b in zip(numerators, denominators, strict=True)]
    return format_median_range(ratios, format_spec)


def cpu_times_by_run(samples: Mapping[str, Sequence[BenchmarkSample]]) -> dict[str, list[float]]:
    """Return the CPU time of every sample of each run [s]."""
    return {name: [sample.cpu for sample in run_samples] for name, run_samples in samples.items()}
