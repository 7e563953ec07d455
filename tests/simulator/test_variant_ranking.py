"""Ruling out micro-batch sizes by estimate gives the choice that simulating them all does."""

from contextlib import suppress
from random import Random

import pytest

from rehearsal import Plan, PlanError
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.variant_ranking import VariantRanking

CHOICES = {
    "model.name": ["llama3-8b", "llama2-7b", "mixtral-8x7b"],
    "model.sequence_length": [512, 2048, 8192],
    "batch.global": [32, 64, 128],
    "parallelism.tensor": [1, 2, 8],
    "parallelism.pipeline": [1, 2, 4],
    "parallelism.zero": [None, None, 1, 2, 3],
    "training.library": [None, "nemo", "torchtitan"],
    "training.objective": [None, None, "dpo"],
    "cluster.device": ["h100", "b200", "a100-sxm4-80gb"],
    "cluster.nodes": [2, 4],
    "cluster.devices_per_node": [8],
    "cluster.network.link": ["infiniband-ndr", "ethernet-10"],
    "cluster.network.latency": [None, "2 ms"],
}


def draw_plan(seed):
    rng = Random(seed)
    while True:
        with suppress(PlanError):
            return Plan.from_mapping({}, {key: rng.choice(each) for key, each in CHOICES.items()})


@pytest.mark.parametrize("seed", range(25))
def test_choice_equals_that_of_simulating_every_candidate(seed, monkeypatch):
    plan = draw_plan(seed)
    chosen = automatic_values(resolve_plan(plan))

    monkeypatch.setattr(VariantRanking, "is_ruled_out", lambda *_: False)

    assert chosen == automatic_values(resolve_plan(plan))


def test_recomputation_is_ruled_out_without_a_simulation(monkeypatch):
    monkeypatch.delattr(VariantRanking, "_simulate")
    plan = Plan(
        model="llama3-70b",
        batch={"global": 128},
        parallelism={"tensor": 4, "pipeline": 4, "context": 2},
        training={"library": "nemo"},
        cluster={"gpu": "h100", "nodes": 8, "gpus_per_node": 8},
    )
    assert automatic_values(resolve_plan(plan)) == {"batch.micro": 1}
