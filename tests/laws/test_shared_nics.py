"""Messages on different streams share a node's NICs, even on a non-blocking network."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step import nic_contention
from rehearsal.simulator.prediction.step.job import build_job, partition_plan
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


def test_nic_bytes_are_counted_without_lowering_the_step_again(monkeypatch):
    monkeypatch.delattr(nic_contention, "get_workload")
    job = build_job(freeze_plan(make_plan(3, 4, zero=2, shard=2)))
    assert nic_contention.nic_wait_time(job, 0.0) > 0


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
        {"parallelism.context": 4, "cluster.network.adapters_per_node": 1},
    ],
)
def test_small_group_step_time_is_equal_on_a_non_blocking_network_and_a_star(keys):
    network = {"link": "ethernet-100", "adapters_per_node": 2}
    sections = {
        "model": {"name": "gpt2", "layers": 2, "attention": "flash"},
        "batch": {"global": 8, "micro": 1},
        "cluster": {"device": "a100", "nodes": 2, "devices_per_node": 2},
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
            "cluster": {"device": "a100", "nodes": 2, "devices_per_node": 4},
        }
        sections["cluster"]["network"] = {"link": "roce-25", "adapters_per_node": nics}
        messages = simulate(Plan.from_mapping(sections)).to_json()["messages"]
        return sum(row["alone_s"] for row in messages if row["op"] == "send")

    assert send_time(2) == pytest.approx(send_time(1))
    assert send_time(4) == pytest.approx(send_time(1) / 2, rel=0.05)
