"""MaxText, on JAX and XLA.

Source: MaxText, `configs/base.yml`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.families.pytorch import FSDP_DEFAULTS
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits

LIBRARIES = (
    Library(
        name="maxtext",
        defaults={
            **FSDP_DEFAULTS,
            "training.fused_accumulation": True,
            "model.kernels": "xla",
            "parallelism.recompute": "full",
            "parallelism.recompute_stops": True,
        },
        traits=Traits(has_dtensors=False, attention_kernel="cudnn", offloads_to_fit=True),
        support=LibrarySupport(
            version="MaxText (000b810b)",
            source="src/maxtext/configs/base.yml",
            zero_stages=(0, 1, 3),
            features=(
                "tensor",
                "pipeline",
                "context",
                "expert",
                "sequence",
                "context_balanced",
                "shard",
            ),
            schedules=("gpipe",),
            recompute_modes=("none", "feed-forward", "all-but-qkv", "full"),
        ),
    ),
)
