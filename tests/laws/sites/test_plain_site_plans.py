"""What a plain plan does across sites: HSDP's all-reduce, default workers and folding."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.assumptions.listing import list_assumptions


def make_site_plan(library, global_batch, bandwidth, latency):
    """Build a plan of Llama 3 8B on two sites of 32 H100."""
    sites = {"count": 2, "bandwidth": bandwidth, "latency": latency}
    return Plan.from_mapping(
        {
            "model": {"name": "llama3-8b"},
            "batch": {"global": global_batch, "micro": 1},
            "training": {"library": library},
            "cluster": {"device": "h100", "nodes": 8, "gpus_per_node": 8, "sites": sites},
        }
    )


SMALL = Plan.from_mapping(
    {
        "model": {"family": "llama", "layers": 2, "hidden": 1024, "heads": 8}
        | {"feed_forward": 2048, "vocabulary": 4096, "sequence_length": 1024},
        "batch": {"global": 32, "micro": 1},
        "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 2},
    }
)
SITES = {"cluster.sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "1 ms"}}
EXPERTS = {"model.experts": 4, "model.top_k": 2, "parallelism.expert": 2}


def cross_site_bytes(result):
    return result.to_json()["sites"]["cross_site_bytes"]


def test_hierarchical_hsdp_sends_each_gradient_once_in_each_direction():
    plan = make_site_plan("torchtitan", 64, "25 Gbit/s", "10 ms")
    result = simulate(plan.replace(shard=8, algorithm="hierarchical"))
    assert cross_site_bytes(result) == pytest.approx(2 * 4 * 8.03e9, rel=0.01)
    assert result.step_time_s == pytest.approx(11.2, rel=0.02)
    assert "applies only to all-reduce" not in text_report(result)


@pytest.mark.parametrize("network", [{}, SITES], ids=["switch", "sites"])
@pytest.mark.parametrize(
    ("changes", "axis"),
    [
        ({"zero": 1, "shard": 2}, "replicate"),
        ({"zero": 2, "shard": 2}, "replicate"),
        ({"zero": 1, "sum_whole": True}, "shard"),
        (EXPERTS, "expert-data"),
    ],
    ids=str,
)
def test_every_all_reduce_of_gradients_follows_the_algorithm(changes, axis, network):
    result = simulate(SMALL.replace(changes | network | {"algorithm": "halving-doubling"}))
    kinds = [stats.kind for stats in result.messages[0] if stats.kind.op == "all-reduce"]
    algorithms = {kind.algorithm for kind in kinds if kind.axis == axis and kind.bytes > 4}
    assert algorithms == {"halving-doubling"}
    assert "halving-doubling" not in {kind.algorithm for kind in kinds if kind.bytes <= 4}


def test_torchtitan_0_4_all_reduces_between_sites_once_per_step():
    result = simulate(make_site_plan("torchtitan-0.4", 512, "10 Gbit/s", "20 ms").replace(shard=32))
    assert cross_site_bytes(result) == pytest.approx(2 * 4 * 8.03e9, rel=0.01)
    assert result.step_time_s == pytest.approx(34, rel=0.05)
    assert result.memory_peak_bytes == pytest.approx(35 * 2**30, rel=0.03)


@pytest.mark.parametrize("engine", ["event", "analytical"])
@pytest.mark.parametrize(
    ("changes", "is_deferred"),
    [
        ({"library": "torchtitan"}, False),
        ({"library": "megatron-recipe"}, True),
        ({"library": "torchtitan-0.4", "all_reduce_each": True}, False),
        ({"zero": 2, "all_reduce_each": False}, True),
        ({"pipeline": 2, "site_axis": "data", "reduce_each": True, "all_reduce_each": False}, True),
    ],
    ids=str,
)
def test_the_library_or_the_plan_defers_the_all_reduce_of_hsdp(changes, is_deferred, engine):
    settings = {"zero": 3, "shard": 2, "gradient_precision": "bf16", "algorithm": "hierarchical"}
    plan = SMALL.replace(SITES | settings | changes)
    num_all_reduces = 1 if is_deferred else plan.num_microbatches
    expected = 2 * num_all_reduces * 2 * plan.build_model().parameters
    assert cross_site_bytes(simulate(plan, engine=engine)) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("scheme", ["diloco", "local-sgd", "asynchronous-diloco"])
def test_local_steps_default_to_one_worker_per_site(scheme):
    plan = make_site_plan("torchtitan", 512, "10 Gbit/s", "20 ms")
    result = simulate(plan.replace(scheme=scheme, period=100))
    assert result.run.workers.num_workers == 2
    assert result.step_time_s == pytest.approx(9.7, rel=0.02)
    assert result.memory_peak_bytes == pytest.approx(41 * 2**30, rel=0.05)
    assumed = {assumption.key: assumption.value for assumption in list_assumptions(result)}
    assert assumed["synchronization.workers"] == 2


@pytest.mark.parametrize(
    ("changes", "num_workers"),
    [
        ({"cluster.sites.count": 4}, 4),
        ({"cluster.sites.nodes": [3, 1]}, 4),
        ({"workers": 8}, 8),
        ({"cluster.sites": None}, None),
        ({"synchronization.groups": 2}, None),
        ({"scheme": "asynchronous-diloco", "quorum": 3}, None),
        ({"scheme": "gossip", "period": None}, None),
        ({"period": 1}, None),
    ],
    ids=str,
)
def test_default_workers_follow_the_sites_and_the_other_keys(changes, num_workers):
    plan = SMALL.replace(SITES | {"scheme": "local-sgd", "period": 2}).replace(changes)
    assert plan.synchronization.workers == num_workers
    assert ("\nworkers = " in plan.dump()) == ("workers" in changes)


@pytest.mark.parametrize(
    ("nodes", "tensor", "global_batch", "step_time"), [([4, 2], 4, 96, 17.1), ([5, 3], 8, 64, 20.6)]
)
def test_a_stage_that_straddles_sites_is_not_folded(nodes, tensor, global_batch, step_time):
    sites = {"nodes": nodes, "bandwidth": "10 Gbit/s", "latency": "10 ms"}
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "sequence_length": 4096},
            "batch": {"global": global_batch, "micro": 1},
            "parallelism": {"tensor": tensor, "pipeline": 4},
            "training": {"library": "megatron-lm"},
            "cluster": {"device": "h100", "gpus_per_node": 8, "sites": sites},
        }
    )
    result = simulate(plan)
    assert result.step_time_s == pytest.approx(step_time, rel=0.02)
    # Each replica of each stage is simulated.
    assert len(result.timeline.sim_ranks) == 8 * sum(nodes) // tensor


THREE_SITES = {"cluster.sites.nodes": [2, 3, 1], "cluster.sites.count": 3}
DESCRIBED_NODES = {
    "cluster.sites": None,
    "cluster.network.link": "ethernet-10",
    "cluster.node.topology": "nvlink-pairs",
    "cluster.node.pcie": "pcie-4-x16",
}


@pytest.mark.parametrize(
    "changes",
    [
        {"cluster.sites.nodes": [4, 2]},
        THREE_SITES | {"zero": 3, "shard": 3},
        {"cluster.sites.nodes": [5, 1], "order": "tensor-pipeline-data", "pipeline": 3},
        DESCRIBED_NODES | {"order": "tensor-pipeline-data", "pipeline": 3},
    ],
    ids=str,
)
def test_classes_of_replicas_equal_all_ranks(changes):
    layout = {"nodes": 6, "pipeline": 2, "model.layers": 6, "batch.global": 24, "algorithm": "ring"}
    plan = SMALL.replace(SITES).replace(layout).replace(changes)
    folded, unfolded = simulate(plan), simulate(plan, is_folded=False)
    assert folded.step_time_s == pytest.approx(unfolded.step_time_s, rel=0.05)
    assert folded.ledger == unfolded.ledger
