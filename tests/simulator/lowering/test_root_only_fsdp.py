"""FSDP that wraps only the root module: `parallelism.gather = "model"`."""

import pytest

from rehearsal import Plan, PlanError, simulate

ROOT_ONLY = {"parallelism.gather": "model"}
TABLES = {
    "model": {"name": "llama3.2-1b", "sequence_length": 1024},
    "batch": {"global": 8, "micro": 1},
    "parallelism": {"zero": 3, "recompute": "none"},
    "training": {"library": "fsdp"},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}


def predict(changes):
    return simulate(Plan.from_mapping(TABLES, changes))


def count_collectives(result):
    return {row.op: row.count for row in result.ledger if row.op != "all-reduce"}


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"parallelism.reshard": False},
        {"parallelism.fsdp_version": 1},
        {"model.name": "resnet-50", "model.sequence_length": None},
    ],
)
def test_it_has_one_all_gather_and_one_reduce_scatter(changes):
    assert count_collectives(predict(ROOT_ONLY | changes)) == {"all-gather": 1, "reduce-scatter": 1}


@pytest.mark.parametrize("version", [1, 2])
def test_it_holds_all_parameters_and_gradients_unsharded(version):
    changes = {"parallelism.fsdp_version": version, "model.sequence_length": 128}
    per_block, root_only = predict(changes), predict(changes | ROOT_ONLY)
    model_bytes = 2 * 1.235e9  # in bf16
    assert root_only.memory.buffers > 2 * model_bytes > 2 * per_block.memory.buffers


def test_it_is_faster_if_the_host_limits_the_step_and_slower_if_the_network_does():
    def speedup(changes):
        return predict(changes).step_time_s / predict(changes | ROOT_ONLY).step_time_s

    assert speedup({"model.name": "qwen3-0.6b", "model.sequence_length": 128}) > 1.3
    network = {"cluster.nodes": 8, "cluster.gpus_per_node": 1, "model.sequence_length": 16384}
    assert speedup(network | {"cluster.network.link": "infiniband-ndr"}) < 0.95


def test_it_needs_zero_3():
    with pytest.raises(PlanError, match="set zero = 3"):
        Plan.from_mapping(TABLES, ROOT_ONLY | {"parallelism.zero": 2})
