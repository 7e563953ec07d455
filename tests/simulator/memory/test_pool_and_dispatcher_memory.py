"""CUDA graph pools and MoE dispatchers take the memory that their sources allocate."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.memory.oom_risk import peak_interval

TOKENS, HIDDEN, LAYERS = 4096, 7168, 4
HIDDEN_STATE = 2 * TOKENS * HIDDEN
PLAN = {
    "model": {"family": "llama", "layers": LAYERS, "hidden": HIDDEN, "heads": 56}
    | {"feed_forward": 2048, "sequence_length": TOKENS, "vocabulary": 1024},
    "batch": {"global": 128, "micro": 1},
    "parallelism": {"zero": 1, "recompute": "none"},
    "training": {"library": "megatron-lm"},
    "cluster": {"device": "h100", "nodes": 8, "gpus_per_node": 8},
}
MOE = {"model.experts": 256, "model.top_k": 8, "parallelism.expert": 64}
MOE |= {"parallelism.expert_imbalance": 1}


def predict_memory(changes, **training):
    changes = changes | {f"training.{key}": value for key, value in training.items()}
    return simulate(Plan.from_mapping(PLAN, changes), engine="analytical").memory


def external_bytes(dispatcher, changes):
    memory = predict_memory(MOE | changes, moe_dispatcher=dispatcher)
    return memory.overhead - predict_memory(MOE | changes).overhead


def test_the_optimizer_cannot_reuse_the_pool_of_a_whole_step():
    changes = {"training.gradient_precision": "bf16"}
    eager, graphed = predict_memory(changes), predict_memory(changes, cuda_graph=True)
    fp32_gradients = eager.optimizer / 3
    assert graphed.allocated == eager.allocated
    assert graphed.reserved - eager.reserved == pytest.approx(fp32_gradients)
    assert graphed.graph_pool == pytest.approx(fp32_gradients)


def test_the_allocator_cannot_release_a_pool_to_avoid_an_oom():
    changes = {"training.library": "fsdp", "parallelism.zero": 3, "model.vocabulary": 262144}
    eager, graphed = predict_memory(changes), predict_memory(changes, cuda_graph=True)
    assert peak_interval(eager)[0] / eager.total < peak_interval(graphed)[0] / graphed.total


def test_module_graphs_keep_a_static_hidden_state_per_layer_and_micro_batch_in_flight():
    def pool(changes):
        return predict_memory(changes, cuda_graph_modules=["attention"]).graph_pool

    deeper = {"model.layers": 2 * LAYERS}
    assert pool(deeper) - pool({}) == pytest.approx(LAYERS * HIDDEN_STATE)
    # The first of two stages has half of the layers, and two micro-batches.
    assert pool(deeper | {"parallelism.pipeline": 2}) == pytest.approx(pool(deeper))


def test_the_all_gather_keeps_the_tokens_of_all_ranks_and_gathers_their_gradients():
    memory = predict_memory(MOE, moe_dispatcher="allgather", fused_accumulation=False)
    assert memory.buffers - predict_memory(MOE).buffers == 64 * HIDDEN_STATE
    assert memory.working == (64 + 8) * HIDDEN_STATE


@pytest.mark.parametrize("micro", [1, 2])
def test_deepep_queues_have_the_size_of_its_hints_at_any_batch_size(micro):
    nvlink, rdma = 10 * 8 * 288 * 16392, 10 * 8 * 128 * 2 * 16408
    size = external_bytes("deepep", {"batch.micro": micro})
    assert size == pytest.approx(nvlink + rdma, rel=0.002)


def test_hybridep_in_one_nvlink_domain_matches_the_example_of_its_manual():
    rack = {"cluster.device": "gb200", "cluster.nodes": 16, "cluster.gpus_per_node": 4}
    assert external_bytes("hybridep", rack) == pytest.approx(3.75 * 2**30)


def test_layers_do_not_share_their_busiest_gpu():
    def excess(num_layers):
        changes = MOE | {"model.layers": num_layers}
        unbalanced = predict_memory(changes | {"parallelism.expert_imbalance": 2})
        return unbalanced.activations - predict_memory(changes).activations

    # The running layer has all of its excess, and each of the others 1 / sqrt(4).
    assert excess(4) == pytest.approx((1 + 3 / 2) * excess(1))
