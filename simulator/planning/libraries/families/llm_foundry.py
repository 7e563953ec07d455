"""LLM Foundry, on Composer's FSDP1.

Source: LLM Foundry, `mpt-7b.yaml`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.families.pytorch import FSDP_DEFAULTS
from rehearsal.simulator.planning.libraries.layout_rules import overrides_only_recompute
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits

LIBRARIES = (
    Library(
        name="llm-foundry",
        defaults={
            **FSDP_DEFAULTS,
            "model.attention": "flash",
            "model.fused_loss": True,
            "model.loss_metrics": 2,
            "parallelism.recompute": "full",
        },
        # Its Triton kernel implements the algorithm of FlashAttention 1.
        traits=Traits(has_dtensors=False, attention_kernel="flash-1"),
        support=LibrarySupport(
            version="Composer (008dac70)",
            source="composer/utils/parallelism.py",
            zero_stages=(0, 2, 3),
            features=("tensor", "shard", "reshard"),
            allows_overrides=overrides_only_recompute,
        ),
    ),
)
