"""Measure how each kind of question grows with ten times the GPUs, micro-batches or workers.

    python -m benchmarks.speed.growth [KIND ...] [--axis workers]

It prints the CPU time and the peak memory of the whole process, and their ratios to those of the
small job. Neither ratio should exceed 10.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from benchmarks import ROOT, build_parser
from benchmarks.speed.drawn_jobs import DrawnJob
from benchmarks.speed.drawn_questions import KINDS, SYNCHRONOUS_KINDS, build_question
from benchmarks.speed.jobs import build_gpt2_plan, build_megatron_plan
from benchmarks.speed.questions import ask_question
from rehearsal import Plan

FACTOR = 10
ROW = "{:<15}{:<13}{:>10}{:>7}{:>11}{:>7}"


def build_pipeline(nodes: int, global_batch: int, topology: str) -> Plan:
    """Return Llama 3 70B with tensor and pipeline parallelism."""
    keys = {"nodes": nodes, "topology": topology, "tokens": 1e12}
    return build_megatron_plan("llama3-70b", global_batch, tensor=8, **keys)


def build_workers(num_workers: int) -> Plan:
    """Return asynchronous workers with jitter, so that no two are alike."""
    return build_gpt2_plan(num_workers).replace(scheme="asynchronous", jitter=0.1)


AXES: dict[str, Callable[[int], Plan]] = {
    "GPUs": lambda factor: build_pipeline(16 * factor, 64 * factor, "leaf-spine"),
    "micro-batches": lambda factor: build_pipeline(16, 64 * factor, "switch"),
    "workers": lambda factor: build_workers(16 * factor),
}


def measure_growth(axis: str, kind: str) -> str:
    """Return the row of one kind of question."""
    jobs = (DrawnJob(AXES[axis](factor), axis) for factor in (1, FACTOR))
    small, large = (ask_question(build_question(kind, job, Random(0)), ROOT) for job in jobs)
    time = f"{large.cpu:.1f} s", f"{large.cpu / small.cpu:.1f}"
    memory = f"{large.peak_rss / 1e6:.0f} MB", f"{large.peak_rss / small.peak_rss:.1f}"
    return ROW.format(axis, kind, *time, *memory)


def main() -> None:
    """Print a row for each axis and kind of question."""
    parser = build_parser(__doc__)
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=f"of: {', '.join(KINDS)}")
    parser.add_argument("--axis", choices=AXES, help="default: all")
    options = parser.parse_args()
    if unknown := set(options.kinds) - KINDS.keys():
        parser.error(f"unknown kind {min(unknown)}; --help lists them")
    print(ROW.format("ten times the", "question", "CPU time", "ratio", "peak RSS", "ratio"))
    for axis in [options.axis] if options.axis else AXES:
        for kind in options.kinds or KINDS:
            if axis != "workers" or kind not in SYNCHRONOUS_KINDS:
                print(measure_growth(axis, kind), flush=True)


if __name__ == "__main__":
    main()
