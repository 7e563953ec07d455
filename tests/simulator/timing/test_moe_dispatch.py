"""Routers, dispatchers and permutations: measured components, and comparisons between plans."""

from dataclasses import replace

import pytest

import rehearsal
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.layers.layer_passes import build_layer_passes
from rehearsal.simulator.planning.model_setup.moe_implementation import list_other_dispatchers
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.primitives.workload import Message

QWEN = {
    "model": {"name": "qwen3-30b-a3b", "layers": 2, "sequence_length": 4096},
    "batch": {"global": 64, "micro": 1},
    "parallelism": {"expert": 8, "recompute": "none"},
    "training": {"library": "megatron-lm"},
    "cluster": {"device": "h100", "nodes": 8, "gpus_per_node": 8},
}
BALANCED = {"parallelism.expert_imbalance": 1.0}
DEEPEP = {"training.moe_dispatcher": "deepep"}
DEEPSEEK = {"model.name": "deepseek-v3", "model.dense_layers": 1}
TORCHTITAN = {"training.library": "torchtitan"}
GRAPHS = {"training.cuda_graph_modules": ["attention", "router", "preprocess"]}
LARGE_QWEN = DEEPEP | {
    "model.name": "qwen3-235b-a22b",
    "model.layers": None,
    "parallelism.zero": 1,
}
TOLERANCE = 0.25


def simulate(changes):
    return rehearsal.simulate(Plan.from_mapping(QWEN, changes))


class Block:
    """The last block of a plan, timed as in a microbenchmark: without the site's slowdowns."""

    def __init__(self, changes):
        self.plan = plan = freeze_plan(Plan.from_mapping(QWEN, changes))
        profile = replace(plan.profile, network_slowdown=1.0, device_spread=0.0)
        self.costs = build_cost_model(plan.with_profile(profile))
        *_, layer = (layer for layer in plan.built_model.layers if layer.role == "block")
        self.passes = build_layer_passes(layer, plan.shard_spec, "none")

    def items(self, prefix, phase="forward"):
        return [item for item in getattr(self.passes, phase) if item.name.startswith(prefix)]

    def timing(self, prefix="", phase="forward"):
        return self.costs.items_timing(self.items(prefix, phase), phase)

    def copies_sent(self):
        """Return the dispatched bytes of each message by axis, over those of a GPU's tokens."""
        token_bytes = 2 * 4096 * self.plan.built_model.shape.hidden
        messages = (item for item in self.items("dispatch") if isinstance(item, Message))
        return {message.axis: message.num_bytes / token_bytes for message in messages}


@pytest.mark.parametrize(
    ("device", "ep_size", "measured_ms"),
    [
        *(("h100", 16, 2.03), ("h100", 32, 4.48), ("h100", 64, 7.47)),
        *(("b200", 8, 0.60), ("gb200", 16, 0.74), ("gb200", 32, 0.88)),
    ],
)
def test_dispatch_takes_its_measured_time(device, ep_size, measured_ms):
    # deepseek-ai/DeepEP @94a9f8f, docs/README_Hybrid-EP.md: eight experts per GPU, random routing.
    per_node = 4 if device == "gb200" else 8
    changes = {"model.experts": 8 * ep_size, "model.node_limit": 0, "parallelism.expert": ep_size}
    changes |= {"cluster.nodes": ep_size // per_node, "cluster.gpus_per_node": per_node}
    changes |= {"cluster.device": device, "training.moe_dispatcher": "hybridep"}
    time = Block(DEEPSEEK | BALANCED | changes).timing("dispatch").comm_time
    assert 1e3 * time == pytest.approx(measured_ms, rel=TOLERANCE)


def test_reported_deepep_messages_add_up_to_the_measured_dispatch():
    result = simulate(DEEPSEEK | DEEPEP | {"model.experts": 512, "parallelism.expert": 64})
    messages = [row for row in result.to_json()["messages"] if row["op"] == "all-to-all"]
    assert sum(row["alone_s"] / row["count"] for row in messages) == pytest.approx(7.5e-3, rel=0.1)


@pytest.mark.parametrize(
    ("changes", "kernel", "phase", "measured_ms"),
    [
        # pytorch/ao #4623, for 196,608 x 2,048; pytorch/torchtitan #2466. The rates of the two
        # backward kernels are taken from these timings.
        ({"batch.micro": 6}, "dispatch permute", "forward", 0.59),
        ({"batch.micro": 6}, "dispatch permute", "backward", 1.85),
        ({"batch.micro": 16}, "combine I", "backward", 7.5),
    ],
)
def test_torchtitan_permutes_in_the_measured_time(changes, kernel, phase, measured_ms):
    block = Block(
        TORCHTITAN | BALANCED | changes | {"cluster.device": "b200", "batch.global": 3072}
    )
    assert 1e3 * block.timing(kernel, phase).device_time == pytest.approx(
        measured_ms, rel=TOLERANCE
    )


def test_torchtitan_moe_layer_takes_its_measured_time_and_traffic():
    # pytorch/torchtitan #1974; the bytes per routed element were recorded on a CPU.
    changes = {"model.name": "deepseek-v2-lite", "parallelism.expert": 1}
    block = Block(TORCHTITAN | changes | {"batch.micro": 4, "batch.global": 256})
    names = ("rout", "dispatch", "experts", "combine", "shared")
    time = sum(block.timing(names, phase).device_time for phase in ("forward", "backward"))
    assert time == pytest.approx(19e-3, rel=TOLERANCE)
    for phase, recorded in (("forward", 31), ("backward", 38)):
        traffic = sum(item.bytes_accessed for item in block.items(("dispatch", "combine"), phase))
        assert traffic / (16384 * 6 * 2048) == pytest.approx(recorded, rel=0.15)


def test_torchtitan_step_with_a_real_router():
    # pytorch/torchtitan @9f7f4602, dsv3_scaling_experiment_results.md, run 8.
    changes = {"model.name": "deepseek-v2-lite", "model.layers": None, "model.fused_loss": True}
    changes |= {"batch.global": 128, "batch.micro": 16}
    changes |= {"parallelism.expert": 4, "parallelism.recompute": "full"}
    changes |= {"cluster.device": "h100-sxm5-96gb", "cluster.nodes": 1}
    assert simulate(TORCHTITAN | changes).step_time_s == pytest.approx(6.45, rel=0.05)


@pytest.mark.parametrize(("name", "measured"), [("qwen3-235b-a22b", 1.82), ("deepseek-v3", 1.25)])
def test_real_router_slows_wide_ep_as_measured(name, measured):
    # Dots-Infra/UltraEP @94cab09; its GPUs and DeepSeek-V3's layout are assumed.
    changes = LARGE_QWEN | {"model.name": name, "model.sequence_length": 8192, "batch.global": 2048}
    changes |= {"parallelism.expert": 64, "parallelism.recompute": "full"}
    changes |= {"cluster.device": "gb200", "cluster.nodes": 4, "cluster.gpus_per_node": 64}
    real, balanced = simulate(changes), simulate(changes | BALANCED)
    assert real.step_time_s / balanced.step_time_s == pytest.approx(measured, rel=0.15)
    assert "a real MoE router" in real.text(explain=True)


@pytest.mark.parametrize(("cp_size", "measured"), [(1, 1.24), (2, 1.21), (4, 1.15), (8, 1.09)])
def test_real_router_slows_long_sequences_as_measured(cp_size, measured):
    # yanring/Megatron-MoE-ModelZoo, best_practice/qwen3, as the ratio of one block's times.
    changes = LARGE_QWEN | {
        "model.sequence_length": 16384 * cp_size,
        "parallelism.context": cp_size,
    }
    changes |= {"parallelism.tensor": 4, "parallelism.sequence": True}
    changes |= {"parallelism.expert_tensor": 1}
    real, balanced = (
        b.costs.layer_time(b.passes) for b in map(Block, (changes, changes | BALANCED))
    )
    assert real > balanced
    assert real / balanced == pytest.approx(measured, rel=0.15)


def test_graphs_of_single_modules_recover_most_of_the_launch_time():
    # yanring/Megatron-MoE-ModelZoo @e865051, best_practice/qwen3: 25.9 s.
    changes = LARGE_QWEN | BALANCED | {"training.moe_dispatcher": "hybridep"}
    changes |= {"model.fused_loss": True, "batch.global": 8192}
    changes |= {"parallelism.pipeline": 8, "parallelism.stages": [11, *[12] * 6, 11]}
    changes |= {"cluster.device": "gb200", "cluster.nodes": 32}
    eager, partial, whole = (
        simulate(changes | graphs).step_time_s
        for graphs in ({}, GRAPHS, {"training.cuda_graph": True})
    )
    assert whole < partial < (whole + eager) / 2
    assert partial == pytest.approx(25.9, rel=TOLERANCE)


def test_imbalance_grows_with_ep_unless_balance_is_forced_or_load_is_capped():
    def imbalance(ep_size, changes):
        block = Block(changes | {"parallelism.expert": ep_size})
        return block.plan.shard_spec.experts.load_imbalance

    assert 1 == imbalance(1, {}) < imbalance(8, {}) < imbalance(64, {})
    assert imbalance(64, BALANCED) == imbalance(64, {"model.capacity_factor": 1.0}) == 1
    assert imbalance(64, DEEPSEEK) == pytest.approx(1.30, abs=0.02)


def test_stating_the_assumed_imbalance_changes_only_the_interval():
    changes = {"parallelism.expert": 64}
    imbalance = Block(changes).plan.shard_spec.experts.load_imbalance
    assumed, stated = (
        simulate(changes),
        simulate(changes | {"parallelism.expert_imbalance": imbalance}),
    )
    assert (stated.step_time_s, stated.memory) == (assumed.step_time_s, assumed.memory)
    (low, high), (stated_low, stated_high) = assumed.interval_s, stated.interval_s
    assert low < stated_low < stated_high < high
    assert simulate(changes | BALANCED).memory.total < assumed.memory.total


@pytest.mark.parametrize(
    ("changes", "axis", "copies"),
    [
        ({}, "expert", 8),
        ({"training.moe_dispatcher": "allgather"}, "expert", 64),
        (DEEPEP, "expert-across", 5.34),
        (DEEPEP | DEEPSEEK, "expert-across", 4),
        (DEEPEP | DEEPSEEK | {"parallelism.expert_nodes": 2}, "expert-across", 2),
        (DEEPEP | TORCHTITAN, "expert-across", 1),  # it balances with consecutive experts
        (DEEPEP | {"parallelism.expert": 8}, "expert-inside", 5.34),
    ],
)
def test_dispatcher_sends_the_copies_that_it_needs(changes, axis, copies):
    block = Block(BALANCED | {"parallelism.expert": 64} | changes)
    assert block.copies_sent()[axis] == pytest.approx(copies, rel=0.01)


@pytest.mark.parametrize(("ep_size", "is_faster"), [(2, True), (64, False)])
def test_allgather_beats_the_all_to_all_only_if_ep_is_below_top_k(ep_size, is_faster):
    changes = {"parallelism.expert": ep_size, "cluster.nodes": 64, "cluster.gpus_per_node": 1}
    gathered, exchanged = (
        Block(changes | {"training.moe_dispatcher": name}).timing().comm_time
        for name in ("allgather", "nccl")
    )
    assert (gathered < exchanged) == is_faster


def test_allgather_has_no_dispatch_groups():
    with pytest.raises(PlanError, match="remove expert_neighbours"):
        Block({"training.moe_dispatcher": "allgather", "parallelism.expert_neighbours": 8})


def test_torchtitan_0_2_with_deepep_runs_each_token_once_per_tp_rank():
    changes = TORCHTITAN | {"parallelism.tensor": 2, "parallelism.expert_tensor": 1}
    (once,), (repeated,) = (Block(changes | more).items("experts down") for more in ({}, DEEPEP))
    assert repeated.rows == 2 * once.rows


@pytest.mark.parametrize(
    ("changes", "is_fused"),
    [
        ({}, True),
        (TORCHTITAN, False),
        ({"training.library": "torchtitan-compiled"}, False),
        ({"training.library": "torchtitan-0.4"}, False),
        ({"training.library": "torchtitan-2026-08", "model.kernels": "compiled"}, True),
        ({"training.library": "hf-fsdp", "parallelism.expert": 1}, False),
    ],
)
def test_permute_fusion_is_faster_and_defaults_by_library(changes, is_fused):
    default, fused, unfused = (
        Block(changes | {"training.permute_fusion": value}).timing(("dispatch", "combine"))
        for value in (None, True, False)
    )
    assert fused.compute_time < unfused.compute_time
    assert default == (fused if is_fused else unfused)


def test_router_fusion_and_graphs_save_host_time_but_no_kernel_time():
    whole_layer = {"training.cuda_graph_modules": ["attention", "moe"]}
    options = ({}, {"training.router_fusion": True}, GRAPHS, whole_layer)
    eager, fused, partial, whole = (Block(changes).timing() for changes in options)
    assert eager.host_time > fused.host_time > partial.host_time > whole.host_time
    assert eager.compute_time == fused.compute_time == partial.compute_time == whole.compute_time


@pytest.mark.parametrize(
    ("changes", "others"),
    [
        ({}, ["hybridep", "deepep", "allgather"]),
        (TORCHTITAN, ["deepep"]),
        ({"training.library": "deepspeed"}, []),
        ({"cluster.device": "a100"}, ["allgather"]),
        ({"cluster.network.link": "ethernet-100"}, ["allgather"]),
    ],
)
def test_only_dispatchers_that_library_and_cluster_can_run_are_proposed(changes, others):
    plan = freeze_plan(Plan.from_mapping(QWEN, changes))
    assert list_other_dispatchers(plan.source, plan.built_cluster) == others
