"""Ruling out micro-batch sizes by estimate gives the choice that simulating them all does."""

from contextlib import suppress
from random import Random

import pytest

from rehearsal import Plan, PlanError, simulate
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
    "cluster.gpus_per_node": [8],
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
    monkeypatch.setattr(VariantRanking, "_bound_step_time", lambda *_: 0.0)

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


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"padding": "longest", "length_deviation": 150},
        {"padding": "none"},
        {"padding": "packed"},
        {"padding": "max-length"},
        {"sequence_length": 8192},
        {"objective": "dpo"},
        {"model.name": "qwen3-4b", "library": "hf-ddp", "recompute": "full", "gpu": "a100"},
        {"model.name": "llama2-7b", "library": "ddp", "recompute": "full"},
        {"gpus_per_node": 2, "batch.global": 16, "scheme": "local-sgd", "period": 4},
    ],
    ids=str,
)
def test_choice_for_samples_of_varying_length_is_as_fast_as_the_best_explicit_size(changes):
    plan = Plan(
        model={
            "name": "gemma3-12b",
            "sequence_length": 2048,
            "lora_rank": 16,
            "quantization": "nf4",
        },
        batch={"global": 8, "mean_length": 600},
        training={"library": "unsloth"},
        cluster={"gpu": "rtx-4090"},
    ).replace(changes)
    explicit = [simulate(plan.replace(micro=size)) for size in (1, 2, 4, 8)]
    times = [result.step_time_s for result in explicit if result.fits == "yes"]

    chosen = simulate(plan)

    assert len(times) > 1
    assert chosen.step_time_s == pytest.approx(min(times))
    assert chosen.plan.batch.micro == chosen.job.plan.batch.micro
