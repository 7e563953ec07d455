"""InternEvo, the training code of InternLM.

Source: InternEvo, `configs/7B_sft.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_DEFAULTS
from rehearsal.simulator.planning.libraries.layout_rules import checkpointed_blocks_per_stage
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits

LIBRARIES = (
    Library(
        name="internevo",
        defaults={
            **TORCH_DEFAULTS,
            "model.kernels": "fused-norm",
            "model.attention": "flash",
            "training.gradient_copies": True,
            "synchronization.bucket": 1.07e9,
            "model.fused_loss": True,
            "model.loss_metrics": 1,
            "parallelism.zero": 1,
        },
        # FlashAttention 1 is a submodule of InternLM.
        traits=Traits(has_dtensors=False, attention_kernel="flash-1"),
        support=LibrarySupport(
            version="InternEvo (00de6134)",
            source="configs/7B_sft.py",
            zero_stages=(0, 1, 3),
            features=("tensor", "pipeline", "sequence", "shard", "overlap_gather"),
            schedules=("1f1b", "interleaved"),
            allows_overrides=lambda parallelism: (
                checkpointed_blocks_per_stage(parallelism) is not None
            ),
        ),
    ),
)
