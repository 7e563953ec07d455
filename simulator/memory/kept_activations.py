"""Warn of the activations that TRL's offloading leaves on the GPU, which the peak omits.

Its hook offloads a tensor when the first operator saves it. If another operator saves the same
storage soon after, the hook keeps the tensor itself. With checkpointing, only a layer's input is
saved, and only once.

Source: TRL 1.20, `pack_tensor` in `models/activation_offloading.py`, which Axolotl uses too.
"""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


def list_offloading_warnings(plan: ResolvedPlan) -> list[str]:
    """Return a warning if a job under the Trainer offloads activations without checkpointing."""
    training = plan.training
    is_affected = training.offload_activations and training.traits.runs_hf_trainer
    if not is_affected or plan.parallelism.recompute != "none":
        return []
    return [
        (
            "the peak may be far too low: TRL and Axolotl do not offload a tensor that two"
            ' operators save, as unfused norms do; parallelism.recompute = "full" avoids that'
        )
    ]
