"""Adapters (LoRA) beside a frozen network: what learns, what is kept, what is sent."""

import pytest

from rehearsal.models.operators import Elementwise
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.peak import memory
from rehearsal.simulator.prediction.step.job import prepare
from tests.laws.spread_plans import sent

H, F, V, LAYERS, RANK = 64, 96, 1000, 3, 4
# Inputs and outputs of q, k, v and o, and of gate, up and down.
SIDES = 4 * (H + H) + 3 * (H + F)
BASE = LAYERS * (4 * H * H + 3 * H * F + 2 * H) + 2 * V * H + H


def plan(**changes):
    keys = {f"parallelism.{key}": value for key, value in changes.items()}
    return Plan.from_mapping(
        {
            "model": {
                "family": "llama",
                "layers": LAYERS,
                "hidden": H,
                "heads": 4,
                "feed_forward": F,
                "sequence_length": 128,
                "vocabulary": V,
                "adapter_rank": RANK,
            },
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"zero": 0},
            "cluster": {"device": "h100-sxm5-80gb", "devices_per_node": 4, "fabric": "nvlink-4"},
        },
        keys,
    )


def test_only_adapters_learn():
    model = plan().build_model()
    assert model.parameters == LAYERS * RANK * SIDES
    assert model.frozen_parameters == BASE


def test_adapters_may_stand_beside_queries_keys_and_values_alone():
    model = plan().replace({"model.adapter_matrices": "qkv"}).build_model()
    assert model.parameters == LAYERS * RANK * (H + 3 * H)
    assert model.frozen_parameters == BASE


def test_adapter_matrices_need_a_rank():
    changes = {"model.adapter_rank": None, "model.adapter_matrices": "qkv"}
    with pytest.raises(PlanError, match="LoRA targets require adapter_rank"):
        plan().replace(changes)


def test_only_adapters_have_gradients_and_states():
    held = memory(prepare(plan()))[0]
    learns = LAYERS * RANK * SIDES
    assert held.weights == 2 * (BASE + learns)
    assert held.gradients == 4 * learns
    assert held.optimizer == 12 * learns


def test_only_gradients_of_adapters_are_sent():
    rows = sent(plan())
    assert rows["all-reduce", "data"][0] == 4 * LAYERS * RANK * SIDES


def test_gradients_pass_through_frozen_matrices_and_none_are_made_for_them():
    whole = plan().replace({"model.adapter_rank": None}).build_model()
    adapted = plan().build_model()
    products = 2 * 128 * (4 * H * H + 3 * H * F)
    narrow = 2 * 128 * RANK * SIDES
    before, after = whole.layers[1], adapted.layers[1]
    assert after.forward_flop() == before.forward_flop() + narrow
    assert after.backward_flop() == before.backward_flop() - products + 2 * narrow


@pytest.mark.parametrize(("kernels", "passes"), [("eager", (10, 4, 6)), ("compiled", (6, 0, 0))])
def test_both_ways_are_summed_forward_and_back(kernels, passes):
    """Bytes of a number: of each output forward and back, and of each input back."""
    model = (
        plan().replace({"model.kernels": kernels, "model.adapter_matrices": "qkv"}).build_model()
    )
    sums = [each for each in model.layers[1].operators if "qkv adapter" in each.name]
    moved = [each for each in sums if isinstance(each, Elementwise)]
    forward, back, source = passes

    assert sum(each.forward_bytes for each in moved) == forward * 128 * 3 * H
    backward = 128 * (back * 3 * H + source * H)
    assert sum(each.backward_bytes for each in moved) == backward


def test_megatron_has_one_adapter_for_each_fused_module():
    model = plan().replace({"model.kernels": "engine"}).build_model()
    sides = (H + 3 * H) + (H + H) + (H + 2 * F) + (F + H)
    assert model.parameters == LAYERS * RANK * sides


@pytest.mark.parametrize("gather", ["layer", "weight"])
def test_zero_3_shards_and_gathers_frozen_weights_but_reduces_only_adapters(gather):
    sharded = plan(zero=3, gather=gather).replace({"batch.global": 4})
    learns = LAYERS * RANK * SIDES
    assert memory(prepare(sharded))[0].weights == (2 * BASE + 4 * learns) / 4
    rows = sent(sharded)
    assert rows["reduce-scatter", "shard"][0] == 4 * learns
    # Forward and backward, but the head stays gathered between them. DeepSpeed keeps
    # tensors as small as these adapters on every GPU.
    gathered = BASE + learns * (gather == "layer")
    assert rows["all-gather", "shard"][0] == pytest.approx(2 * (2 * gathered - (V * H + H)))


def test_a_target_that_matches_nothing_is_a_note_and_none_that_does_an_error():
    model = plan().replace({"model.target_modules": ["q_proj", "vproj"]}).build_model()
    assert model.parameters == LAYERS * RANK * 2 * H
    assert "'vproj'; it has embed_tokens, q_proj" in model.notes[0]
    with pytest.raises(PlanError, match="no such linear layer"):
        plan().replace({"model.target_modules": ["c_attn"]})
