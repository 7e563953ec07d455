"""One rule gives the number of NICs, and a sweep shows defaults that differ between its rows."""

import tomllib

import pytest

from rehearsal import Plan, scale, search, simulate
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

JOB = {
    "model": {"name": "llama2-7b", "layers": 2, "sequence_length": 2048},
    "batch": {"global": 16, "micro": 1},
    "parallelism": {"zero": 3, "recompute": "full"},
    "training": {"library": "deepspeed"},
}
COLLECTIVE = {"collective": {"pattern": "all-reduce", "size": "1 GB"}}
LINKS = {"link": ["ethernet-100", "roce-100"]}
NICS = "cluster.network.nics_per_node"


def with_cluster(tables, device="a100-sxm4-80gb", **network):
    cluster = {"device": device, "nodes": 2, "gpus_per_node": 8}
    return tables | {"cluster": cluster | ({"network": network} if network else {})}


@pytest.mark.parametrize(
    ("device", "network", "num_nics"),
    [
        ("a100", {}, 8),
        ("a100", {"link": "infiniband-hdr"}, 8),
        ("a100", {"link": "roce-100"}, 8),
        ("a100", {"link": "roce-100", "bandwidth": "100 Gbit/s"}, 8),
        ("a100", {"link": "roce-100", "latency": "9 us", "topology": "ring"}, 8),
        ("a100", {"link": "roce-100", "nics_per_node": 4}, 4),
        ("a100", {"link": "roce-25"}, 1),
        ("a100", {"link": "ethernet-400"}, 1),
        ("a100", {"link": "efa-100"}, 4),
        ("a100", {"bandwidth": "10 Gbit/s"}, 1),
        ("a100", {"link": "infiniband-hdr", "bandwidth": "10 Gbit/s"}, 1),
        ("v100", {"link": "infiniband-edr"}, 4),
        ("v100", {"link": "efa-100-p3dn"}, 1),
        ("4090", {"link": "infiniband-hdr"}, 1),
        ("tpu-v5p", {"link": "ethernet-50"}, 8),
    ],
)
def test_nic_count_is_the_same_in_every_kind_of_plan(device, network, num_nics):
    precision = {"precision": "fp16" if device == "v100" else "bf16"}
    plans = [
        Plan.from_mapping(with_cluster(JOB | {"training": training | precision}, device, **network))
        for training in ({}, {"library": "fsdp"}, {"tool": "axolotl"})
    ]
    collective = CollectivePlan.from_mapping(with_cluster(COLLECTIVE, device, **network))
    assert {plan.cluster.network.nics_per_node for plan in (*plans, collective)} == {num_nics}
    assert Plan.from_mapping(tomllib.loads(plans[0].dump())) == plans[0]


def test_stating_the_links_own_rate_keeps_the_limit_of_the_pcie_slot():
    def predict(**network):
        cluster = {"device": "v100", "nodes": 2, "network": {"link": "infiniband-hdr", **network}}
        return simulate(COLLECTIVE | {"cluster": cluster}).prediction.time_s

    assert predict(bandwidth="200 Gbit/s") == predict() <= predict(bandwidth="190 Gbit/s")


def test_a_slow_bandwidth_alone_is_one_nic_and_an_assumption():
    result = simulate(with_cluster(JOB, bandwidth="10 Gbit/s"))
    ethernet = simulate(with_cluster(JOB, link="ethernet-10"))
    assert result.step_time_s == pytest.approx(ethernet.step_time_s, rel=0.1)
    assert "1 infiniband-hdr NIC of 1.25 GB/s per node" in result.text()
    assert f"with {NICS} = 8: time -" in result.text()


@pytest.mark.parametrize("tables", [JOB, COLLECTIVE])
def test_sweep_shows_a_nic_count_that_differs_between_rows(tables):
    sweep = scale(with_cluster(tables, link="roce-100"), LINKS)
    assert "nics_per_node" in sweep.text()
    assert "nics_per_node" in sweep._repr_html_()
    assert [row[NICS] for row in sweep.rows] == [1, 8]
    assert [point[NICS] for point in sweep.to_json()["points"]] == [1, 8]

    grid = scale(with_cluster(tables, link="roce-100"), LINKS | {"nodes": [2, 1]})
    assert "1 NIC per node with ethernet-100; 8 NICs per node with roce-100" in " ".join(
        grid.text().split()
    )

    stated = scale(with_cluster(tables, link="roce-100", nics_per_node=1), LINKS)
    assert "nics_per_node" not in stated.text()
    assert NICS not in stated.rows[0]


def test_sweep_hides_a_differing_default_that_moves_no_result():
    small = JOB | {"model": JOB["model"] | {"lora_rank": 1}, "parallelism": {"zero": 0}}
    sweep = scale(with_cluster(small, link="roce-100"), LINKS)
    assert {point.plan.cluster.network.nics_per_node for point in sweep.points} == {1, 8}
    assert "nics_per_node" not in sweep.text()


def test_sweep_shows_the_defaults_that_a_gpu_or_a_model_brings():
    devices = scale(with_cluster(JOB), {"device": ["a100", "h100"]})
    assert [row["cluster.network.link"] for row in devices.rows] == [
        "infiniband-hdr",
        "infiniband-ndr",
    ]
    plan = with_cluster(JOB | {"model": {"name": "gpt2"}})
    models = scale(plan, {"model.name": ["gpt2", "llama3.2-1b"]})
    assert models.rows[0]["model.sequence_length"] == 1024 < models.rows[1]["model.sequence_length"]
    assert "sequence_length" in models.text()


def test_search_over_links_shows_the_nic_count():
    clusters = search(with_cluster(JOB, link="roce-100"), over=LINKS)
    assert "nics_per_node" in clusters.text()
    assert [row[NICS] for row in clusters.rows] == [1, 8]
