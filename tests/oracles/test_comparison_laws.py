"""Each law of comparison holds for a plan that once broke it, and fails on a planted fault."""

from pathlib import Path
from random import Random

import pytest

from tests.oracles import comparison_laws as laws
from tests.oracles import physical_laws, plan_case, transfer_bounds
from tests.oracles.features.hardware import default_node_file
from tests.oracles.plan_case import PlanCase
from tests.oracles.simulator_access import load

LINK, NICS, SCHEME = laws.LINK, laws.NICS, "synchronization.scheme"
DDP = {
    "model.family": "gpt",
    "model.layers": 2,
    "model.hidden": 768,
    "model.heads": 12,
    "model.feed_forward": 3072,
    "model.sequence_length": 768,
    "model.vocabulary": 1536,
    "batch.micro": 1,
    "batch.global": 4,
    "training.library": "ddp",
    "cluster.device": "a100-sxm4-40gb",
    "cluster.nodes": 2,
    "cluster.gpus_per_node": 2,
    LINK: "ethernet-25",
    NICS: 1,
}
PIPELINE = DDP | {"parallelism.pipeline": 2, "parallelism.tensor": 2, "batch.micro": 4}
SITES = DDP | {
    LINK: "roce-400",
    "cluster.sites.count": 2,
    "cluster.sites.bandwidth": "10 Gbit/s",
    "cluster.sites.latency": "0 s",
}
SHARED_FABRIC = DDP | {"cluster.network.bus_bandwidth": "5 Gbit/s"}
GEFORCE = DDP | {"cluster.device": "rtx-4090", "cluster.nodes": 1, "cluster.gpus_per_node": 4}
RL_ON_SITES = SITES | {
    "training.objective": "grpo",
    "rollout.prompts": 4,
    "rollout.samples_per_prompt": 1,
    "rollout.prompt_length": 8,
    "rollout.response_length": 8,
    "rollout.max_response_length": 16,
    "rollout.gpus": 2,
}
SLOW_NIC = {"cluster.network.bandwidth": "1 Gbit/s"}
SLOW_FABRIC = {"cluster.network.bus_bandwidth": "1 Gbit/s"}


def plant_fault(monkeypatch, is_affected, keys):
    """Make the simulator predict some plans as if they had other keys."""
    monkeypatch.setattr(
        plan_case, "load", lambda plan: load(plan | keys if is_affected(plan) else plan)
    )


@pytest.mark.parametrize(
    ("build_law", "plan", "is_affected", "keys"),
    [
        (laws.rdma_instead_of_tcp, PIPELINE, lambda plan: plan != PIPELINE, SLOW_NIC),
        (laws.faster_link, DDP | {LINK: "roce-10"}, lambda plan: "25" in plan[LINK], SLOW_NIC),
        (laws.more_nics, DDP, lambda plan: plan[NICS] > 1, SLOW_NIC),
        (laws.faster_site_link, SITES, lambda plan: plan != SITES, SLOW_NIC),
        (laws.better_stated_fabric, SHARED_FABRIC, lambda plan: plan == SHARED_FABRIC, SLOW_FABRIC),
        (laws.better_gpu, DDP, lambda plan: "80gb" in plan["cluster.device"], SLOW_NIC),
        (
            laws.default_node_instead_of_described,
            GEFORCE,
            lambda plan: plan != GEFORCE,
            {"cluster.peer_to_peer": True},
        ),
    ],
)
def test_better_hardware_is_no_slower_unless_a_fault_is_planted(
    monkeypatch, build_law, plan, is_affected, keys
):
    law = build_law(plan, Random(0))
    case = PlanCase(plan)
    assert list(law(case)) == []
    assert case.exceptions == {}
    plant_fault(monkeypatch, is_affected, keys)
    assert list(law(PlanCase(plan)))


@pytest.mark.parametrize(
    ("law", "keys"),
    [
        (laws.local_sgd_moves_all_reduce_bytes, {"synchronization.payload": "bf16"}),
        (laws.servers_move_all_reduce_bytes, {"training.library": "megatron-lm"}),
    ],
)
def test_schemes_move_equal_bytes_unless_fp32_parameters_are_sent_in_bf16(monkeypatch, law, keys):
    assert list(law(PlanCase(DDP))) == []
    plant_fault(monkeypatch, lambda plan: SCHEME in plan, keys)
    assert list(law(PlanCase(DDP)))


BUSY_PIPELINE = DDP | {
    "model.hidden": 1536,
    "model.sequence_length": 8192,
    "model.attention": "flash",
    "batch.micro": 8,
    "batch.global": 64,
    "parallelism.pipeline": 2,
    "parallelism.context": 2,
    "training.library": "torchtitan",
    "cluster.device": "b200-sxm-180gb",
    LINK: "ethernet-100",
}
GATHER_ON_PCIE_3 = {
    "collective.pattern": "gather",
    "collective.size": "4096 KiB",
    "cluster.device": "v100-sxm2-32gb",
    "cluster.nodes": 4,
    "cluster.gpus_per_node": 4,
    LINK: "roce-400",
    NICS: 1,
}
PCIE_FILE_OVER_TCP = DDP | {"cluster.device": "a100-pcie-80gb", LINK: "ethernet-100", NICS: 2}
PCIE_FILE_OVER_TCP["cluster.topology_file"] = default_node_file(PCIE_FILE_OVER_TCP)
PCIE_FILE_OVER_TCP["synchronization.algorithm"] = "ring"
FOUR_GPUS_ON_A_STAR = {
    "cluster.gpus_per_node": 4,
    "batch.global": 8,
    "cluster.network.topology": "star",
    LINK: "roce-25",
    NICS: 2,
}
OFFLOADED = {"training.offload": True, "training.offload_activations": True, LINK: "roce-100"}
OFFLOADED |= {"cluster.device": "b200-sxm-180gb", "training.library": "megatron-lm"}
SLOW_NODE = {"cluster.stragglers": [{"nodes": [1], "slowdown": 3.0}]}
OLDER_NODE = {"cluster.stragglers": [{"nodes": [1], "device": "a100-sxm4-40gb"}]}


@pytest.mark.parametrize(
    ("plan", "better_keys"),
    [
        pytest.param(BUSY_PIPELINE, {LINK: "roce-100"}, id="sends over TCP"),
        pytest.param(RL_ON_SITES | {LINK: "roce-25"}, {LINK: "roce-100"}, id="weights over sites"),
        pytest.param(PCIE_FILE_OVER_TCP, {LINK: "ethernet-400"}, id="ring leaves a node once"),
        pytest.param(GATHER_ON_PCIE_3, {NICS: 2}, id="NICs share PCIe slots"),
        pytest.param(
            DDP | FOUR_GPUS_ON_A_STAR | {SCHEME: "parameter-server"},
            {NICS: 3},
            id="pushes on uneven NICs",
        ),
        pytest.param(
            DDP | OFFLOADED | SLOW_NODE | {"parallelism.tensor": 4, "batch.micro": 4},
            {LINK: "roce-400"},
            id="slow node with hidden host work",
        ),
        pytest.param(
            DDP | OLDER_NODE | {"cluster.device": "h100-sxm5-80gb", "batch.global": 64},
            {"cluster.device": "h200-sxm-141gb"},
            id="node with an older GPU",
        ),
    ],
)
def test_upgrade_that_once_slowed_a_plan_needs_no_exception(plan, better_keys):
    case = PlanCase(plan)
    assert case.with_overrides(better_keys).time <= case.time * (1 + 1e-9)


@pytest.mark.parametrize("algorithm", ["ring", "recursive-doubling"])
def test_described_pcie_node_is_no_faster_in_a_collective_across_sites(algorithm):
    plan = SITES | {"cluster.device": "rtx-4090", "cluster.gpus_per_node": 4, "batch.global": 8}
    plan |= {"cluster.sites.bandwidth": "400 Gbit/s", "cluster.sites.latency": "1 ms"}
    default = PlanCase(plan | {"synchronization.algorithm": algorithm})
    described = default.with_overrides({"cluster.topology_file": default_node_file(plan)})
    assert described.time >= default.time * (1 - 1e-9)


def test_gpu_with_another_platform_tips_no_tuner_in_an_average_across_sites():
    plan = SITES | {"cluster.device": "h200-sxm-141gb", "cluster.gpus_per_node": 4}
    plan |= {LINK: "roce-10", NICS: 4, "cluster.sites.latency": "1 ms", "batch.global": 8}
    plan |= {SCHEME: "local-sgd", "synchronization.workers": 4, "synchronization.by_layer": True}
    case = PlanCase(plan)
    assert list(laws.compare_times(case, {}, {"cluster.device": "b200-sxm-180gb"})) == []
    assert "nccl_tuner" not in case.exceptions


def test_pipeline_stage_without_lora_adapters_pushes_nothing():
    plan = {key: value for key, value in PIPELINE.items() if key != "model.family"}
    plan |= {"model.file": str(Path(__file__).with_name("qwen3_5.json")), "training.library": None}
    plan |= {"model.lora_rank": 8, "model.lora_targets": "qkv", "parallelism.tensor": 1}
    plan |= {SCHEME: "parameter-server", "synchronization.overlap": False, "batch.micro": 1}
    assert list(laws.transfers_within_bound(PlanCase({}).with_overrides(plan))) == []


def test_workers_on_described_nodes_at_two_sites_are_predicted():
    plan = SITES | {"cluster.nodes": 4, "batch.global": 8, "cluster.node.topology": "switch"}
    plan |= {SCHEME: "local-sgd", "synchronization.workers": 2}
    assert list(physical_laws.bytes_over_site_bandwidth(PlanCase(plan))) == []


def test_star_reports_the_protocol_that_nccl_selects_on_the_switch():
    switch = PlanCase(GATHER_ON_PCIE_3).with_overrides(
        {"collective.pattern": "all-reduce", "collective.size": "1 KiB"}
    )
    star = switch.with_overrides({"cluster.network.topology": "star"})
    assert [case.json["parts"][0]["protocol"] for case in (switch, star)] == ["ll", "ll"]


def test_weights_from_nodes_with_their_own_pcie_wait_for_the_site_latency_once():
    plan = RL_ON_SITES | {"cluster.device": "a100-pcie-80gb", "cluster.gpus_per_node": 1}
    plan |= {"cluster.nodes": 4, "cluster.sites.latency": "20 ms"}
    plan |= {"cluster.node.topology": "nvlink-pairs", "cluster.node.pcie": "pcie-4-x16"}
    (broadcast,) = PlanCase(plan).json["rollout"]["weight_sync"]["collectives"]
    assert broadcast["time_s"] == pytest.approx(0.02 + broadcast["bytes"] / 1.25e9, rel=0.05)


def test_ring_on_rails_uses_the_whole_of_a_nic_that_gpus_share():
    ring = {"collective.pattern": "all-reduce", "collective.algorithm": "ring", LINK: "roce-25"}
    switch = PlanCase(GATHER_ON_PCIE_3 | ring | {"collective.size": "1048576 KiB"})
    rails = {"cluster.network.topology": "rail-optimized", "cluster.network.spines": 2}
    assert switch.with_overrides(rails).time == pytest.approx(switch.time, rel=0.01)


def test_three_nics_for_four_gpus_carry_one_ring_each():
    case = PlanCase(DDP | FOUR_GPUS_ON_A_STAR | {"synchronization.algorithm": "ring"})
    two, three = (each.json["messages"][0] for each in (case, case.with_overrides({NICS: 3})))
    assert three["alone_s"] / two["alone_s"] == pytest.approx(2 / 3, rel=0.05)


def test_sharded_servers_move_the_bytes_of_a_ring_but_recursive_doubling_does_not(monkeypatch):
    plan = {key: value for key, value in DDP.items() if key.startswith("cluster.")}
    plan |= {"collective.pattern": "all-reduce", "collective.size": "4096 KiB"}
    assert list(laws.sharded_servers_move_the_bytes_of_a_ring(PlanCase(plan))) == []
    predict, fault = plan_case.collective_json, {"collective.algorithm": "recursive-doubling"}
    monkeypatch.setattr(plan_case, "collective_json", lambda plan: predict(plan | fault))
    assert list(laws.sharded_servers_move_the_bytes_of_a_ring(PlanCase(plan)))


@pytest.mark.parametrize(("plan", "name"), [(SITES, "all-reduce"), (RL_ON_SITES, "weight sync")])
def test_transfer_at_a_tenth_of_the_site_bandwidth_exceeds_its_bound(monkeypatch, plan, name):
    assert list(laws.transfers_within_bound(PlanCase(plan))) == []
    plant_fault(monkeypatch, bool, {"cluster.sites.bandwidth": "1 Gbit/s"})
    assert any(name in text for text in laws.transfers_within_bound(PlanCase(plan)))


def test_upper_bound_matches_a_hand_computed_ring_across_sites():
    ring = transfer_bounds.Transfer("all-reduce", "ring", ranks=4, size=1e9)
    # 2 GB pass an NVLink, a PCIe slot and 60 % of 10 Gbit/s, in 8 steps of 50 us.
    expected = 2 / 20 + 2 / 10 + 2 / 0.75 + 8 * 50e-6
    assert transfer_bounds.transfer_seconds(SITES, ring) == pytest.approx(expected)


def test_compared_plan_keeps_the_choices_that_were_made_for_the_first_gpu():
    plan = {key: value for key, value in DDP.items() if key != "batch.micro"}
    plan |= {"model.sequence_length": 8192, "model.vocabulary": 50_000, "batch.global": 64}
    free, keys = PlanCase(plan), {"cluster.device": "a100-sxm4-80gb"}
    assert free.with_overrides(keys).settings.batch.micro > free.settings.batch.micro
    other = laws.on_other_hardware(laws.with_fixed_layout(free), keys)
    assert other.settings.batch.micro == free.settings.batch.micro


def test_nodes_with_a_mesh_of_links_are_not_described_as_a_switch(monkeypatch):
    plan = DDP | {"cluster.stragglers": [{"nodes": [1], "device": "mi300x"}]}
    monkeypatch.setattr(laws, "compare_times", lambda _, worse_keys, __: worse_keys)
    drawn = [laws.default_node_instead_of_described(plan, Random(seed)) for seed in range(10)]
    assert {key for law in drawn for key in law(None)} == {"cluster.topology_file"}


@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server"])
def test_three_nics_on_two_pcie_switches_all_carry_traffic(scheme):
    plan = DDP | {"cluster.gpus_per_node": 4, "batch.global": 8, LINK: "roce-10", SCHEME: scheme}
    plan |= {"cluster.node.topology": "nvlink-pairs", "cluster.node.pcie": "pcie-4-x16"}
    plan |= {"synchronization.algorithm": "ring"}
    two, three, four = (PlanCase(plan | {NICS: num_nics}).time for num_nics in (2, 3, 4))
    assert two > three > four
