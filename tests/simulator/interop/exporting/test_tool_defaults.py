"""An export keeps a tool's defaults, except those that need the tool's patches."""

from rehearsal import Plan
from rehearsal.simulator.interop.exporting.exporter import create_job


def test_exported_axolotl_job_stays_reentrant_but_gets_master_weights():
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "layers": 2},
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"zero": 3, "fsdp_version": 2, "recompute": "full"},
            "training": {"library": "hf-fsdp", "tool": "axolotl"},
            "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 8},
        }
    )
    exported = create_job(plan, "accelerate").plan
    assert not plan.training.master_weights
    assert exported.training.master_weights
    assert exported.parallelism.recompute_stops is False
