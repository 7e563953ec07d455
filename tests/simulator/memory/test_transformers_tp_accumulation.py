"""FSDP2's unsharded gradients under accumulation, as `simulate validate --library` records them."""

import pytest

from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job


def test_last_micro_batch_adds_to_the_unsharded_gradients_in_place():
    tables = {
        "model": {"name": "qwen3-8b", "layers": 2, "sequence_length": 1024, "vocabulary": 4096},
        "batch": {"micro": 1, "global": 4},
        "parallelism": {"tensor": 4, "shard": 2, "recompute": "full"},
        "training": {"library": "hf-fsdp"},
        "cluster": {"gpu": "h100", "gpus_per_node": 8},
    }
    memory = find_peak(build_job(resolve_plan(Plan.from_mapping(tables)))).breakdown
    assert (memory.allocated - memory.workspace) / 2**20 == pytest.approx(1181, rel=0.01)
