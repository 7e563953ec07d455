"""Expert parallelism needs an MoE layer that routes tokens, which Transformers' Llama 4 lacks."""

import pytest

from rehearsal import search
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.predict import predict

TABLES = {
    "model": {"name": "llama4-scout", "layers": 4, "sequence_length": 1024},
    "batch": {"global": 8, "micro": 1},
    "parallelism": {"zero": 3, "recompute": "full"},
    "training": {"library": "hf-fsdp", "tool": "axolotl"},
    "cluster": {"device": "h200", "gpus_per_node": 8},
}
PLAN = Plan.from_mapping(TABLES)
EP = {"parallelism.expert": 8}


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"model.kernels": "liger"},
        {"model.kernels": "compiled"},
        {"training.library": "deepspeed", "training.tool": None},
    ],
)
def test_llama_4_of_transformers_has_no_expert_parallelism(changes):
    with pytest.raises(PlanError, match="gives every expert of llama4-scout all tokens"):
        PLAN.replace(EP | changes)


@pytest.mark.parametrize(
    "changes",
    [{"model.name": "qwen3-30b-a3b"}, {"training.library": "torchtitan", "training.tool": None}],
)
def test_other_models_and_libraries_keep_it(changes):
    assert PLAN.replace(EP | changes).parallelism.expert == 8


def test_search_does_not_offer_it():
    assert {point.plan.parallelism.expert for point in search(PLAN).points} == {1}


def test_oom_advice_offers_it_only_where_it_runs():
    def offers_expert_parallelism(library):
        changes = {"training.library": library, "training.tool": None, "parallelism.zero": 1}
        remedies = find_remedies(predict(PLAN.replace(changes | {"model.layers": 12})))
        assert remedies
        return any("parallelism.expert" in remedy.change for remedy in remedies)

    assert offers_expert_parallelism("megatron-lm")
    assert not offers_expert_parallelism("deepspeed")
