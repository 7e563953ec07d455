"""Hugging Face's nanotron.

Source: nanotron, `config_tiny_llama.yaml`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.computed_defaults import (
    CONTIGUOUS_CP,
    SectionValues,
    compute_dtype,
)
from rehearsal.simulator.planning.libraries.layout_rules import with_only_contiguous_cp
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits


def _uses_zero(values: SectionValues) -> bool | None:
    """Return True if ZeRO is on, otherwise None (no default).

    Source: huggingface/nanotron, src/nanotron/trainer.py (`make_ddp`) of early 2025.
    """
    return values["parallelism"]["zero"] > 0 or None


LIBRARIES = (
    Library(
        name="nanotron",
        defaults={
            "training.framework": "megatron",
            "training.gradient_precision": "fp32",
            "training.gradient_buffers": compute_dtype,
            "model.attention": "flash",
            "model.kernels": "fused-norm",
            "synchronization.bucket": 52.4e6,
            **CONTIGUOUS_CP,  # `data/clm_collator.py`
            "parallelism.sum_whole": _uses_zero,
            "synchronization.overlap": lambda values: False if _uses_zero(values) else None,
        },
        traits=Traits(attention_kernel="flash-2"),
        support=with_only_contiguous_cp(
            LibrarySupport(
                version="nanotron (2411b022)",
                source="src/nanotron/: config/parallelism_config.py, helpers.py",
                zero_stages=(0, 1),
                features=("tensor", "pipeline", "context", "expert", "sequence"),
                schedules=("1f1b", "gpipe"),
                extensions=("stages", "balance"),  # it splits the layers itself, by their FLOP
            )
        ),
    ),
)
