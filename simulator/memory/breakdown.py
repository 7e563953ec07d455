"""The breakdown of GPU memory, and the totals that tools report.

* `allocated`: all tensors, as in `torch.cuda.max_memory_allocated`.
* `reserved`: plus the allocator's cache, as in `torch.cuda.max_memory_reserved`.
* `total`: plus CUDA context and libraries, as in `nvidia-smi`. This must fit.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import NamedTuple

from rehearsal.units import Bytes

EVALUATION_PASS = "forward pass of the evaluation"
"""How the location of a peak begins if `batch.evaluation` sets it."""
LOADING = "loading of the quantized model"
"""The location of a peak that comes before the model is sharded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryBreakdown:
    """The memory of one GPU at its peak, in bytes.

    Fields:
        activations: Saved or recomputed for backward passes.
        working: Transient tensors: activation gradients, new weight gradients, copies of logits,
            and remote KV blocks or tokens.
        workspace: Convolution workspace.
        buffers: Gradient buckets, and all-gathered parameters and tokens.
        allocator: Reserved by the caching allocator but not allocated.
        overhead: CUDA context and libraries, with the buffers of NCCL, DeepEP and HybridEP.
        generator: What an RL generator preallocates for its weights and KV cache.
        host: The rank's host RAM, if the GPU shares its memory with the host.
        updating: Gradients and gradient copies that exist in the optimizer step but not at the
            peak. `total` excludes them, because activations are freed by that step.
        graph_pool: The part of `allocator` that CUDA graphs hold, so that it cannot be released.
    """

    weights: Bytes
    gradients: Bytes
    optimizer: Bytes
    activations: Bytes
    working: Bytes
    workspace: Bytes
    buffers: Bytes
    allocator: Bytes
    overhead: Bytes
    generator: Bytes = 0.0
    host: Bytes = 0.0
    updating: Bytes = 0.0
    graph_pool: Bytes = 0.0

    def parts(self) -> dict[str, Bytes]:
        """Return the components of the total by name [B]."""
        absent = (name for name in ("generator", "host") if not getattr(self, name))
        excluded = {"updating", "graph_pool", *absent}
        names = (part.name for part in fields(self))
        return {name: getattr(self, name) for name in names if name not in excluded}

    @property
    def states(self) -> Bytes:
        """The memory of weights, gradients and optimizer state during the optimizer step [B]."""
        return self.weights + self.gradients + self.optimizer + self.updating

    @property
    def allocated(self) -> Bytes:
        """The memory of all live tensors, as in `torch.cuda.max_memory_allocated` [B]."""
        transient = self.activations + self.working + self.workspace + self.buffers
        return self.weights + self.gradients + self.optimizer + transient

    @property
    def reserved(self) -> Bytes:
        """The memory that the caching allocator has reserved [B]."""
        return self.allocated + self.allocator

    @property
    def total(self) -> Bytes:
        """The GPU memory in use, including allocator cache, CUDA context and libraries [B]."""
        transient = self.activations, self.working, self.workspace, self.buffers
        states = self.weights, self.gradients, self.optimizer
        others = self.allocator, self.overhead, self.generator, self.host
        return float(sum((*states, *transient, *others)))


class PeakMemory(NamedTuple):
    """The memory of the rank with the highest peak.

    Fields:
        rank: The pipeline rank.
        location: The pass and layer of the peak, in words.
    """

    breakdown: MemoryBreakdown
    rank: int
    location: str
