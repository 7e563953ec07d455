"""Messages on different streams share a node's NICs, even on a non-blocking network."""

from dataclasses import astuple

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_job
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.steady_state import analytical_step_time

LINE_RATE = 1e9 / 8


def make_plan(micro_batches, replicas, **parallelism):
    network = {"link": "roce-25", "bandwidth": "1 Gbit/s"}
    nodes = replicas * parallelism.get("pipeline", 1)
    return Plan.from_mapping(
        {
            "model": {"name": "llama2-7b", "layers": 3, "sequence_length": 1024},
            "batch": {"global": micro_batches * replicas, "micro": 1},
            "parallelism": parallelism,
            "cluster": {"device": "h100-sxm5-80gb", "nodes": nodes, "network": network},
        }
    )


@pytest.mark.parametrize("micro_batches", [1, 3, 40])
def test_hsdp_across_nodes_is_bound_by_its_total_nic_bytes(micro_batches):
    plan = make_plan(micro_batches, 4, zero=2, shard=2)
    result = simulate(plan)
    # Between two ranks, an all-reduce sends its whole buffer and the others half.
    sent_bytes = sum(row.bytes * (2 if row.op == "all-reduce" else 1) for row in result.ledger)
    assert 1 <= result.step_time_s / (sent_bytes / 4 / LINE_RATE) < 1.1
    assert analytical_step_time(partition_plan(freeze_plan(plan))) == pytest.approx(
        result.step_time_s
    )
    components = result.to_json()["breakdown"].values()
    assert sum(components) == pytest.approx(result.step_time_s)


def make_slow_pipeline(micro_batches=32, gpus=1, nodes=8, **parallelism):
    parallelism = {"pipeline": 8, "overlap_sends": True} | parallelism
    replicas = nodes * gpus // parallelism["pipeline"] // parallelism.get("tensor", 1)
    cluster = {"device": "a100", "nodes": nodes, "gpus_per_node": gpus}
    return Plan.from_mapping(
        {
            "model": {"name": "llama2-7b", "attention": "flash"},
            "batch": {"global": micro_batches * replicas, "micro": 1},
            "parallelism": parallelism,
            "training": {"precision": "fp16"},
            "cluster": cluster | {"network": {"link": "ethernet-1"}},
        }
    )


@pytest.mark.parametrize("engine", ["event", "analytical"])
def test_activations_and_gradients_of_a_stage_share_its_nic(engine):
    # An independent fluid model of 1F1B gives 36.3 s with this sharing, and 24.1 s without it.
    result = simulate(make_slow_pipeline(), engine=engine)
    assert result.step_time_s == pytest.approx(36.3, rel=0.02)


@pytest.mark.parametrize(
    "options",
    [
        {"overlap_sends": False},
        {"gpus": 8, "tensor": 8},
        {"gpus": 4, "tensor": 4, "pipeline": 4, "schedule": "interleaved", "virtual_stages": 2},
        {"pipeline": 4, "zero": 3},
        {"gpus": 2, "nodes": 4, "pipeline": 1, "zero": 3, "shard": 4},
    ],
    ids=str,
)
def test_switch_equals_a_star_when_messages_contend(options):
    plan = make_slow_pipeline(8, **options).replace({"model.layers": 8})
    star = plan.replace({"cluster.network.topology": "star"})
    result = simulate(plan)
    assert result.step_time_s == pytest.approx(simulate(star).step_time_s, rel=0.04)
    assert result.step_time_s > 1.04 * simulate(star, engine="analytical").step_time_s


def test_wait_for_a_shared_nic_is_reported_with_the_messages():
    report = simulate(make_slow_pipeline(8, overlap_sends=False)).to_json()
    exposed = sum(row["exposed_s"] for row in report["messages"])
    assert exposed > sum(row["alone_s"] for row in report["messages"])
    assert report["kernels_slowed_s"] < 0.01 * report["step_time_s"]


@pytest.mark.parametrize("overlap_sends", [True, False])
def test_long_step_with_shared_nics_is_extrapolated_from_its_mean_round(overlap_sends):
    plan = make_slow_pipeline(400, overlap_sends=overlap_sends)
    result, full = simulate(plan), simulate_job(build_job(freeze_plan(plan)), "event", 0)
    assert result.rounds.num_extra_rounds > 300
    assert result.step_time_s == pytest.approx(full.step_time_s, rel=0.03)
    assert sum(astuple(result.breakdown)) == pytest.approx(result.step_time_s)
    assert result.breakdown.compute_s == pytest.approx(full.breakdown.compute_s, rel=0.05)


def test_middle_pipeline_stage_is_bound_by_both_directions_sharing_one_nic():
    result = simulate(make_plan(32, 1, pipeline=3, schedule="zb-h2"))
    assert result.step_time_s >= 2 * 32 * (1024 * 4096 * 2) / LINE_RATE


@pytest.mark.parametrize(
    "keys",
    [
        # The tied embedding's all-reduce and DualPipe's have the limit of TCP.
        {"parallelism.pipeline": 2},
        {"parallelism.pipeline": 2, "parallelism.schedule": "dualpipe"},
        # A step of ring attention leaves a node through the sender's NIC alone.
        {"parallelism.context": 4, "cluster.network.link": "infiniband-sdr"},
        {"parallelism.context": 4, "cluster.network.nics_per_node": 1},
    ],
)
def test_small_group_step_time_is_equal_on_a_non_blocking_network_and_a_star(keys):
    network = {"link": "ethernet-100", "nics_per_node": 2}
    sections = {
        "model": {"name": "gpt2", "layers": 2, "attention": "flash"},
        "batch": {"global": 8, "micro": 1},
        "cluster": {"device": "a100", "nodes": 2, "gpus_per_node": 2},
    }
    sections["cluster"]["network"] = network
    non_blocking_plan = Plan.from_mapping(sections, keys)
    star = non_blocking_plan.replace({"cluster.network.topology": "star"})
    expected = simulate(star, engine="analytical").step_time_s
    assert simulate(non_blocking_plan).step_time_s == pytest.approx(expected, rel=0.01)


def test_adjacent_senders_share_a_nic_even_if_other_nics_are_idle():
    def send_time(nics):
        sections = {
            "model": {"name": "llama2-7b", "layers": 4},
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"pipeline": 4},
            "cluster": {"device": "a100", "nodes": 2, "gpus_per_node": 4},
        }
        sections["cluster"]["network"] = {"link": "roce-25", "nics_per_node": nics}
        messages = simulate(Plan.from_mapping(sections)).to_json()["messages"]
        return sum(row["alone_s"] for row in messages if row["op"] == "send")

    assert send_time(2) == pytest.approx(send_time(1))
    assert send_time(4) == pytest.approx(send_time(1) / 2, rel=0.05)
