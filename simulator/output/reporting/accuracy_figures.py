"""The blind tests that reports quote. `docs/accuracy.md` explains them.

A table's error is its mean absolute error in step time. Most of the tables are kept out of the
repository; only this summary is stored. No prediction or interval depends on it.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.units import Ratio


class BlindTest(NamedTuple):
    """The errors of one release on tables that had never been scored.

    The plans were model-written from the manual and each source's description, before their first
    prediction.

    Fields:
        step_error: The median over all its tables.
        slower_share: The share of the runs that were slower than predicted; each table counts once.
    """

    version: str
    num_tables: int
    num_runs: int
    step_error: Ratio
    slower_share: Ratio


BLIND_TESTS = (
    BlindTest(version="0.6", num_tables=14, num_runs=216, step_error=0.25, slower_share=0.75),
    BlindTest(version="0.7", num_tables=11, num_runs=138, step_error=0.31, slower_share=0.76),
    BlindTest(version="0.8", num_tables=11, num_runs=139, step_error=0.16, slower_share=0.70),
    BlindTest(version="0.9", num_tables=10, num_runs=287, step_error=0.24, slower_share=0.72),
)
"""They have different jobs, so their medians cannot be pooled."""


class JobKind(NamedTuple):
    """A trait of a job, and the blind tests that had jobs with it among others.

    Fields:
        versions: Those of the tests.
        own_error: The first score of the only table of this kind, if its test's median flatters it.
    """

    title: str
    versions: tuple[str, ...] = ()
    own_error: Ratio | None = None


JOB_KINDS = {
    "rl": JobKind("RL"),
    "dpo": JobKind("DPO"),
    "distillation": JobKind("distillation"),
    "cpu": JobKind("CPUs"),
    "accelerator": JobKind("such accelerators"),
    "captured": JobKind("captured models"),
    "vision": JobKind("VLMs"),
    "other-model": JobKind("such models"),
    "amd": JobKind("AMD GPUs", ("0.8",), own_error=0.30),
    "mixed": JobKind("mixed GPUs", ("0.9",)),
    "scheme": JobKind("other schemes", ("0.6", "0.7", "0.9")),
    "slow": JobKind("slow networks", ("0.6", "0.7", "0.9")),
    "moe": JobKind("MoE models", ("0.6", "0.8")),
    "convolutional": JobKind("CNNs", ("0.6", "0.7", "0.9")),
    "pcie": JobKind("PCIe hosts", ("0.6", "0.7", "0.8", "0.9")),
    "long-context": JobKind("long contexts", ("0.6",)),
    "fine-tuning": JobKind("fine-tuning", ("0.6", "0.7", "0.8")),
    "dense": JobKind("such jobs", ("0.6", "0.8", "0.9")),
}
"""A job with several traits is judged by the first, so those that no test had come first."""
