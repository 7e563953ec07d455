"""IBM's fms-fsdp, on FSDP1.

Source: fms-fsdp, `config/training.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.computed_defaults import SectionValues
from rehearsal.simulator.planning.libraries.families.pytorch import FSDP_DEFAULTS
from rehearsal.simulator.planning.libraries.layout_rules import checkpoint_interval
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    is_hybrid_sharded,
)
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits


def _hsdp_shard_size(values: SectionValues) -> int | None:
    """Return the GPUs per node as HSDP shard size for a multi-node pure-DP job, else None."""
    parallelism = values["parallelism"]
    cluster = values["cluster"]
    parallel_sizes = (parallelism[name] for name in ("tensor", "pipeline", "context", "expert"))
    is_pure_dp = all(size == 1 for size in parallel_sizes)
    return cluster["gpus_per_node"] if is_pure_dp and cluster["nodes"] > 1 else None


LIBRARIES = (
    Library(
        name="fms-fsdp",
        defaults={
            **FSDP_DEFAULTS,
            "model.kernels": "compiled",
            "model.fused_loss": False,
            "parallelism.shard": _hsdp_shard_size,
        },
        traits=Traits(has_dtensors=False),
        support=LibrarySupport(
            version="fms-fsdp (00f20d5e)",
            source="fms_fsdp/config/training.py",
            zero_stages=(0, 3),
            features=("shard",),
            allows_overrides=lambda parallelism: checkpoint_interval(parallelism) is not None,
            conflicts=(
                LayoutConflict(
                    "shard",
                    "shard groups other than one node or all GPUs",
                    "use cluster.gpus_per_node",
                    lambda plan, layout: (
                        is_hybrid_sharded(layout) and layout.shard != plan.cluster.gpus_per_node
                    ),
                ),
            ),
        ),
    ),
)
