"""RL across sites: the time of the weight sync, and the bytes that a step sends between sites."""

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.output.reporting.report import text_report

WEIGHT_BYTES = 2 * 1_543_714_304
LINE_TIME = WEIGHT_BYTES / (10e9 / 8)
COLOCATED = Plan.from_mapping(
    {
        "model": {"name": "qwen2.5-1.5b"},
        "batch": {"global": 128, "micro": 2},
        "training": {"library": "hf-fsdp", "objective": "grpo"},
        "rollout": {
            "prompts": 64,
            "samples_per_prompt": 4,
            "prompt_length": 120,
            "response_length": 300,
            "max_response_length": 1024,
            "tensor": 1,
        },
        "cluster": {
            "device": "h100",
            "nodes": 2,
            "gpus_per_node": 8,
            "sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "1 ms"},
        },
    }
)
SEPARATE = COLOCATED.replace({"rollout.gpus": 8, "cluster.sites.latency": "10 ms"})


def bytes_by_message(result):
    messages = result.to_json()["sites"]["messages"]
    return {(row["axis"], row["op"]): row["bytes"] for row in messages}


def test_weights_reach_another_site_at_the_rate_of_its_link_and_faster_nics_do_not_slow_them():
    plan = SEPARATE.replace({"rollout.max_staleness": 1})
    slow_nic = {"cluster.network": {"link": "ethernet-25", "nics_per_node": 1}}
    fast, slow = simulate(plan), simulate(plan.replace(slow_nic))
    assert LINE_TIME < fast.rollout.phases.weight_sync_s < 1.1 * LINE_TIME
    assert fast.step_time_s <= slow.step_time_s


def test_colocated_weight_sync_is_one_all_gather_and_scoring_passes_cross_too():
    result = simulate(COLOCATED)
    gather = 15 / 16 * WEIGHT_BYTES  # on each hop of the ring
    assert 1 < result.rollout.weight_sync.communication_time / (gather / (10e9 / 8)) < 1.05
    assert result.rollout.phases.weight_sync_s < 3 * LINE_TIME
    step, update = bytes_by_message(result), bytes_by_message(result.rollout.update)
    assert step["weight-sync", "all-gather"] == pytest.approx(2 * gather)
    assert step["shard", "reduce-scatter"] == pytest.approx(2 * update["shard", "reduce-scatter"])
    # Per micro-batch, an update gathers the weights twice, and each of two scoring passes once.
    assert step["shard", "all-gather"] == pytest.approx(4 * update["shard", "all-gather"], rel=0.1)


def test_weights_that_cross_sites_are_reported():
    plan = SEPARATE.replace({"cluster.sites.bandwidth": "400 Gbit/s"})
    result = simulate(plan)
    assert result.to_json()["sites"]["cross_site_bytes"] == pytest.approx(WEIGHT_BYTES)
    assert "3.09 GB cross per step (weight sync broadcast)" in text_report(result)
    (row,) = scale(plan, {"rollout.gpus": [8]}).rows
    assert row["cross_site_bytes"] == pytest.approx(WEIGHT_BYTES)


@pytest.mark.parametrize(
    ("changes", "num_links"),
    [
        ({"cluster.nodes": 3, "cluster.sites.count": 3}, 1),
        ({"cluster.sites.nodes": [4, 1]}, 1),
        (
            {"cluster.sites.nodes": [2, 4], "rollout.gpus": 32, "cluster.network.topology": "ring"},
            1,
        ),
        ({"cluster.nodes": 3, "cluster.sites.count": 3, "rollout.gpus": 16}, 2),
        (
            {
                "cluster.nodes": 6,
                "cluster.sites.count": 3,
                "rollout.gpus": 16,
                "training.library": "megatron-lm",
                "parallelism": {"pipeline": 2, "site_axis": "data"},
            },
            1,
        ),
    ],
)
def test_broadcast_reaches_each_site_of_generators_once(changes, num_links):
    result = simulate(SEPARATE.replace(changes))
    broadcast_bytes = bytes_by_message(result)["weight-sync", "broadcast"]
    assert broadcast_bytes == pytest.approx(num_links * WEIGHT_BYTES)
    assert LINE_TIME < result.rollout.weight_sync.collectives[-1].time_s < 1.05 * LINE_TIME


def test_only_a_generator_that_spans_sites_waits_for_their_link():
    plan = SEPARATE.replace({"cluster.gpus_per_node": 1, "cluster.nodes": 4, "rollout.gpus": 2})
    plan = plan.replace({"rollout.tensor": 2})

    def generation_time(changes):
        return simulate(plan.replace(changes)).rollout.phases.generation_s

    at_one_site = generation_time({"cluster.sites": None, "cluster.nodes": 3})
    assert generation_time({"cluster.sites.nodes": [1, 2]}) == pytest.approx(at_one_site)
    assert generation_time({"cluster.sites.nodes": [1, 1, 1]}) > 10 * at_one_site
