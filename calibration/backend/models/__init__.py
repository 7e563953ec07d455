"""Torch modules built from a `Model`, so that real runs execute what is predicted.

They train, but differ from the originals in details: BERT is pre-norm, batch norm keeps no running
statistics, Inception has no auxiliary heads, DLRM replicates its tables, and MoE routing is
round-robin. External weights would need their columns permuted.

Start with `model_module.py`, which builds a model or a pipeline stage from the layers of
`layer.py`. `registry.py` maps each operator to its torch module.
"""

from rehearsal.calibration.backend.models.layer import LayerModule
from rehearsal.calibration.backend.models.model_module import ModelModule, StageModule, build_module
from rehearsal.calibration.backend.models.synthetic_batch import (
    get_loss_function,
    make_random_batch,
)

__all__ = [
    "LayerModule",
    "ModelModule",
    "StageModule",
    "build_module",
    "get_loss_function",
    "make_random_batch",
]
