"""NVLink domains, Ulysses, DualPipeV, FP8/FP4, recomputation and multi-token prediction."""

import pytest

from rehearsal import Plan, PlanError, search, simulate
from rehearsal.simulator.interop.exporting import export_plan
from rehearsal.simulator.output.reporting.default_notes import (
    describe_automatic_defaults,
    list_domain_findings,
    list_node_size_findings,
)
from rehearsal.simulator.output.reporting.plan_notes import list_plan_findings
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.findings import describe

DENSE_PLAN = {
    "model": {"name": "llama3-8b", "layers": 8, "sequence_length": 8192},
    "batch": {"global": 16, "micro": 1},
    "parallelism": {"zero": 1},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}
MOE_PLAN = {
    "model": {"name": "qwen3-30b-a3b", "layers": 8, "sequence_length": 4096},
    "batch": {"global": 512, "micro": 1},
    "parallelism": {"expert": 32, "zero": 1},
    "cluster": {"device": "gb200-nvl72", "nodes": 32, "gpus_per_node": 4},
}


def hardware_default_warnings(plan):
    return describe([*list_node_size_findings(plan), *list_domain_findings(plan)])


def make_plan(base, **changes):
    dotted_changes = {key.replace("__", "."): changes.pop(key) for key in [*changes] if "__" in key}
    return Plan.from_mapping(base).replace(dotted_changes, **changes)


def predict_step_time(base, **changes):
    return simulate(make_plan(base, **changes)).step_time_s


def notes_text(base, **changes):
    plan = make_plan(base, **changes)
    defaults = [*describe_automatic_defaults(plan), *hardware_default_warnings(plan)]
    return " ".join([*defaults, *describe(list_plan_findings(freeze_plan(plan), "event"))])


@pytest.mark.parametrize(("device", "gain"), [("gb200", 1.5), ("gb300-nvl72", 1.3)])  # faster NICs
def test_nvl72_step_time_is_the_same_as_4_gpu_trays_or_as_64_gpu_nodes(device, gain):
    rack_time = predict_step_time(MOE_PLAN, cluster__device=device, nodes=2, gpus_per_node=64)
    assert predict_step_time(MOE_PLAN, cluster__device=device) == rack_time
    assert predict_step_time(MOE_PLAN, cluster__device=device, nvlink_domain=4) > gain * rack_time
    assert "NVLink domains of 64 GPUs" in notes_text(MOE_PLAN, cluster__device=device)


@pytest.mark.parametrize(
    ("nodes", "domains", "size"), [(2, 1, 8), (18, 1, 72), (19, 2, 40), (64, 4, 64), (72, 4, 72)]
)
def test_default_nvlink_domains_have_equal_size(nodes, domains, size):
    cluster = make_plan(MOE_PLAN, nodes=nodes, expert=4, batch__global=4 * nodes).build_cluster()
    assert (cluster.num_nodes, cluster.gpus_per_node) == (domains, size)
    assert cluster.nics_per_node == size


def test_expert_groups_that_span_racks_slow_the_step_and_add_a_note():
    full_racks = {"nodes": 72, "batch__global": 576}
    assert predict_step_time(MOE_PLAN, **full_racks) > 1.3 * predict_step_time(
        MOE_PLAN, **full_racks, nvlink_domain=64
    )
    assert "with cluster.nvlink_domain = 64" in notes_text(MOE_PLAN, **full_racks)
    assert "straddle" not in notes_text(MOE_PLAN, **full_racks, nvlink_domain=64)


def test_jitter_or_a_straggler_slows_an_nvl72_step_only_by_its_own_factor():
    assert predict_step_time(MOE_PLAN, jitter=0.001) == pytest.approx(
        predict_step_time(MOE_PLAN), rel=0.01
    )
    slow_time = predict_step_time(MOE_PLAN, cluster__stragglers=[{"nodes": [31], "slowdown": 1.1}])
    assert 1 < slow_time / predict_step_time(MOE_PLAN) < 1.11


NICS = {"link": "infiniband-ndr", "nics_per_node": 4}
NETWORK_TOPOLOGIES = [
    {"topology": "fat-tree"},
    {"topology": "rail-optimized", "groups": 2, "spines": 4},
    {"topology": "leaf-spine", "leaves": 2, "spines": 2},
]


@pytest.mark.parametrize("topology_keys", NETWORK_TOPOLOGIES, ids=lambda graph: graph["topology"])
def test_nvl72_step_time_is_the_same_on_any_non_blocking_topology(topology_keys):
    plan = make_plan(MOE_PLAN, cluster__network=NICS | topology_keys)
    assert not hardware_default_warnings(plan)
    step_time = simulate(plan).step_time_s
    assert step_time == pytest.approx(predict_step_time(MOE_PLAN, cluster__network=NICS), rel=0.02)
    assert (
        predict_step_time(MOE_PLAN, cluster__network=NICS | topology_keys, nvlink_domain=4)
        > 1.5 * step_time
    )


@pytest.mark.parametrize("topology_keys", NETWORK_TOPOLOGIES, ids=lambda graph: graph["topology"])
def test_only_traffic_between_nvlink_domains_reaches_the_network(topology_keys):
    router = simulate(
        make_plan(MOE_PLAN, cluster__network=NICS | topology_keys)
    ).routed.builder.router
    routes = router.routes([(5, 62), (62, 5), (5, 64), (5, 6)])
    forward_route, reverse_route, inter_domain_route, intra_node_route = (
        [router.link_name(link) for link in routes.for_pair(pair)[0]] for pair in range(4)
    )
    is_rail_optimized = topology_keys["topology"] == "rail-optimized"
    assert forward_route == (
        ["host 1.1 → server 1", "server 15 → host 15.2"]
        if is_rail_optimized
        else ["node 1: device 1 → switch", "node 15: switch → device 2"]
    )
    assert routes.for_pair(1)[0].tolist() == (routes.for_pair(0)[0] ^ 1).tolist()
    assert (len(reverse_route), intra_node_route[0]) == (2, forward_route[0])
    assert len(inter_domain_route) > 4


def test_nvlink_domains_work_with_stragglers_but_warn_with_a_background_job(tmp_path):
    ring = {"nodes": 8, "expert": 8, "cluster__network": NICS | {"topology": "ring"}}
    stragglers = [{"nodes": [7], "slowdown": 1.1}]
    slow = simulate(make_plan(MOE_PLAN, **ring, cluster__stragglers=stragglers)).to_json()
    assert 1 < slow["step_time_s"] / predict_step_time(MOE_PLAN, **ring) < 1.11
    background_plan = tmp_path / "other.toml"
    background_plan.write_text(make_plan(MOE_PLAN, **ring).dump())
    background_jobs = [{"plan": str(background_plan), "first_node": 8}]
    shared = ring | {"cluster__network": NICS | {"topology": "fat-tree", "k": 4}}
    (warning,) = hardware_default_warnings(
        make_plan(MOE_PLAN, **shared, cluster__background=background_jobs)
    )
    assert "NVLink between nodes is not modelled" in warning


@pytest.mark.parametrize("workers", [2, 4, 8])
@pytest.mark.parametrize("scheme", ["diloco", "local-sgd", "gossip"])
def test_workers_in_nvlink_domains_take_as_long_as_on_large_nodes(scheme, workers):
    job = {"model": "llama3.2-1b", "global_": 32, "micro": 1, "scheme": scheme, "workers": workers}
    trays = Plan(**job, device="gb200", gpus_per_node=4, nodes=8, nvlink_domain=16)
    racks = Plan(**job, device="gb200", gpus_per_node=16, nodes=2, nics_per_node=16)

    assert simulate(trays).step_time_s == pytest.approx(simulate(racks).step_time_s, rel=0.01)
    assert hardware_default_warnings(trays) == []
    assert simulate(trays).plan.cluster.nodes == 8


@pytest.mark.parametrize("scheme", ["diloco", "gossip"])
def test_host_memory_is_that_of_a_nodes_four_gpus_whatever_the_size_of_a_worker(scheme):
    job = {"model": "llama3.2-1b", "global_": 32, "micro": 1, "zero": 0, "offload": True}
    plan = Plan(**job, scheme=scheme, device="gb200", gpus_per_node=4, nodes=8, nvlink_domain=16)

    sizes = [simulate(plan.replace(workers=n)).host_memory.total for n in (2, 4, 8, 32)]

    assert sizes == pytest.approx([sizes[0]] * 4)
    assert sizes[0] > 4 * 12 * 1.2e9  # each GPU's fp32 weights and moments


@pytest.mark.parametrize("topology_keys", NETWORK_TOPOLOGIES, ids=lambda graph: graph["topology"])
def test_cross_traffic_slows_an_nvl72_step_by_under_20_percent_without_warning(topology_keys):
    plan = make_plan(MOE_PLAN, cluster__network=NICS | topology_keys)
    flows = [{"from": 1, "to": 30, "rate": "1600 Gbit/s"}]
    with_cross_traffic = plan.replace({"cluster.background": flows})
    assert not hardware_default_warnings(with_cross_traffic)
    assert 1 < simulate(with_cross_traffic).step_time_s / simulate(plan).step_time_s < 1.2


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"nvlink_domain": 10}, "multiple of 4"),
        ({"nvlink_domain": 128}, "at most 72"),
        ({"nvlink_domain": 8, "cluster__device": "mi300x"}, "over NVLink"),
    ],
)
def test_invalid_nvlink_domains_are_rejected(changes, message):
    with pytest.raises(PlanError, match=message):
        make_plan(MOE_PLAN, **changes)


ULYSSES = {"context": 8, "context_method": "ulysses"}


@pytest.mark.parametrize(("kv_heads", "sent_heads"), [(32, 32), (8, 8), (2, 8)])
def test_ulysses_sends_queries_keys_values_and_output(kv_heads, sent_heads):
    """4 s h / c elements per layer and pass without GQA (arXiv:2309.14509)."""
    result = simulate(make_plan(DENSE_PLAN, **ULYSSES, kv_heads=kv_heads))
    comm_rows = [row for row in result.ledger if row.op == "all-to-all"]
    per_pass = 2 * 8192 / 8 * 128 * 2 * (32 + sent_heads)
    assert sum(row.bytes for row in comm_rows) == 16 * 8 * 2 * per_pass


def test_ulysses_has_equal_mfu_and_hfu_because_it_recomputes_nothing():
    ulysses = simulate(make_plan(DENSE_PLAN, **ULYSSES))
    assert ulysses.mfu == pytest.approx(ulysses.hfu)
    assert predict_step_time(DENSE_PLAN) < ulysses.step_time_s < 1.6 * predict_step_time(DENSE_PLAN)


def test_ulysses_needs_heads_divisible_by_tp_times_cp():
    with pytest.raises(PlanError, match="32 heads are not divisible by TP 8 x CP 8"):
        make_plan(DENSE_PLAN, **ULYSSES, tensor=8, nodes=8)


def test_ulysses_is_exported_to_libraries_that_support_it():
    assert "--cp-comm-type a2a" in export_plan(make_plan(DENSE_PLAN, **ULYSSES), "megatron-lm")
    config = export_plan(make_plan(DENSE_PLAN, **ULYSSES), "deepspeed")
    assert '"sequence_parallel_size": 8' in config
    for changes in (
        {"library": "torchtitan", "zero": 3},
        {"library": "megatron-lm", "kv_heads": 4},
    ):
        assert list(check_library_support(make_plan(DENSE_PLAN, **ULYSSES, **changes)))


def test_dualpipe_v_matches_dualpipe_time_and_memory_with_half_the_gpus_and_batch():
    """Half the GPUs and half the batch give the same step time and memory per GPU."""
    dualpipe_v = simulate(make_plan(DENSE_PLAN, pipeline=4, schedule="dualpipe-v", gpus_per_node=4))
    dualpipe = simulate(make_plan(DENSE_PLAN, pipeline=8, schedule="dualpipe", batch__global=32))
    assert dualpipe_v.step_time_s == pytest.approx(dualpipe.step_time_s, rel=0.03)
    assert dualpipe_v.memory.weights == pytest.approx(dualpipe.memory.weights, rel=0.01)
    assert dualpipe_v.memory.activations == pytest.approx(dualpipe.memory.activations, rel=0.01)


def test_dualpipe_v_is_exported_to_torchtitan():
    plan = make_plan(DENSE_PLAN, pipeline=4, schedule="dualpipe-v", zero=3)
    assert "pipeline_parallel_schedule DualPipeV" in export_plan(plan, "torchtitan")


MULTI_NODE = {"cluster__device": "h100", "nodes": 4, "gpus_per_node": 8}


def test_forward_backward_overlap_hides_all_to_alls_and_adds_one_layer_of_activations():
    baseline = simulate(make_plan(MOE_PLAN, **MULTI_NODE))
    overlapped = simulate(make_plan(MOE_PLAN, **MULTI_NODE, overlap_passes=True))
    exposed = baseline.breakdown.exposed_communication_s
    assert 0.15 * exposed < baseline.step_time_s - overlapped.step_time_s < exposed
    assert 1 < overlapped.memory.activations / baseline.memory.activations <= 9 / 8
    unfolded = simulate(make_plan(MOE_PLAN, **MULTI_NODE, overlap_passes=True), is_folded=False)
    assert unfolded.step_time_s == pytest.approx(overlapped.step_time_s, rel=0.02)


def test_forward_backward_overlap_saves_no_time_with_one_micro_batch():
    single_microbatch = {**MULTI_NODE, "batch__global": 32}
    assert predict_step_time(
        MOE_PLAN, **single_microbatch, overlap_passes=True
    ) == predict_step_time(MOE_PLAN, **single_microbatch)


BLACKWELL = {"cluster__device": "b200", "library": "megatron-lm"}


def test_fp8_and_fp4_speedups_are_below_their_peak_flops_ratios():
    bf16, mxfp8, nvfp4 = (
        predict_step_time(DENSE_PLAN, **BLACKWELL, precision=precision)
        for precision in ("bf16", "mxfp8", "nvfp4")
    )
    assert bf16 / 2 < mxfp8 < bf16
    assert bf16 / 4 < nvfp4 < mxfp8


@pytest.mark.parametrize(
    ("precision", "bits"), [("fp8-block", 8.25), ("mxfp8", 8.25), ("nvfp4", 4.5)]
)
def test_block_scaled_fp8_and_fp4_memory_includes_the_scale_factors(precision, bits):
    """The four GEMM inputs are saved quantized; the attention output also in bf16."""
    bf16 = simulate(make_plan(DENSE_PLAN, **BLACKWELL)).memory
    quantized = simulate(make_plan(DENSE_PLAN, **BLACKWELL, precision=precision)).memory
    input_width = 4096 + 4096 + 14336
    saved = 8 * 8192 * ((2 - bits / 8) * input_width - bits / 8 * 4096)
    assert bf16.activations - quantized.activations == pytest.approx(saved)
    weights = 8 * (4096 * (4096 + 6144) + 3 * 4096 * 14336)
    assert quantized.weights - bf16.weights == pytest.approx(weights * bits / 4, rel=1e-3)


def test_torchao_saves_memory_only_with_nvfp4():
    torchtitan_keys = {"cluster__device": "b200", "library": "torchtitan-compiled", "zero": 3}
    torchtitan_keys["recompute"] = "none"
    bf16 = simulate(make_plan(DENSE_PLAN, **torchtitan_keys))
    mxfp8 = simulate(make_plan(DENSE_PLAN, **torchtitan_keys, precision="mxfp8"))
    assert mxfp8.memory_peak_bytes == bf16.memory_peak_bytes
    assert mxfp8.step_time_s < bf16.step_time_s
    fp4 = simulate(make_plan(DENSE_PLAN, **torchtitan_keys, precision="nvfp4"))
    assert fp4.memory.activations < bf16.memory.activations


def test_time_saved_by_quantizing_dense_and_expert_gemms_is_additive():
    mixtral_keys = {"model__name": "mixtral-8x7b", "expert": 8, "batch__micro": 4}
    bf16 = predict_step_time(MOE_PLAN, **mixtral_keys)
    total_gain, expert_gain, dense_gain = (
        bf16 - predict_step_time(MOE_PLAN, **mixtral_keys, precision="mxfp8", quantized=scope)
        for scope in ("all", "experts", "dense")
    )
    assert 0 < dense_gain < expert_gain
    assert total_gain == pytest.approx(dense_gain + expert_gain, rel=0.05)


@pytest.mark.parametrize(
    ("device", "precision"),
    [("a100", "fp8-block"), ("h100", "mxfp8"), ("h100", "nvfp4"), ("mi355x", "nvfp4")],
)
def test_low_precision_formats_need_hardware_support(device, precision):
    with pytest.raises(PlanError, match=f"{device} does not support {precision}"):
        make_plan(DENSE_PLAN, cluster__device=device, precision=precision)


DEEPSEEK = {
    "model": {"name": "deepseek-v3", "layers": 8, "sequence_length": 4096},
    "batch": {"global": 512, "micro": 1},
    "parallelism": {"expert": 64, "expert_imbalance": 1.0},
    "training": {"library": "megatron-bridge"},
    "cluster": {"device": "gb200-nvl72", "nodes": 32, "gpus_per_node": 4},
}


@pytest.mark.parametrize(
    ("module", "layers", "elements"),
    [
        ("mla_up_proj", 8, 128 * (192 + 192 + 128)),  # Q, K and V
        ("layernorm", 8, 2 * 7168),
        ("moe_act", 5, 8 * 2048),
        ("mlp", 3, 3 * 18432),  # gate, up and their product
        ("shared_experts", 5, 3 * 2048),
    ],
)
def test_recomputing_a_module_frees_its_activations_and_adds_time(module, layers, elements):
    baseline = simulate(make_plan(DEEPSEEK))
    recomputed = simulate(make_plan(DEEPSEEK, recompute_modules=[module]))
    freed_bytes = baseline.memory.activations - recomputed.memory.activations
    assert freed_bytes == 2 * 4096 * layers * elements
    assert (
        baseline.step_time_s
        < recomputed.step_time_s
        < predict_step_time(DEEPSEEK, recompute="full")
    )


def test_a_recomputed_moe_layer_repeats_its_all_to_alls():
    def all_to_all_bytes(**changes):
        comm_rows = simulate(make_plan(DEEPSEEK, **changes)).ledger
        return sum(row.bytes for row in comm_rows if row.op == "all-to-all")

    assert (
        all_to_all_bytes(recompute_modules=["moe"])
        == all_to_all_bytes(recompute="full")
        == 1.5 * all_to_all_bytes()
    )


def test_selective_recomputation_defaults_to_core_attention():
    gpt = {"model__name": "gpt2", "sequence_length": 1024, "recompute": "selective"}
    assert predict_step_time(DENSE_PLAN, **gpt) == predict_step_time(
        DENSE_PLAN, **gpt, recompute_modules=["core_attn"]
    )


def test_recompute_modules_raises_if_unknown_and_is_noted_if_not_selective():
    with pytest.raises(PlanError, match="llama3-8b has no moe_act module"):
        make_plan(DENSE_PLAN, recompute_modules=["moe_act"])
    full_recompute_notes = notes_text(DENSE_PLAN, recompute="full", recompute_modules=["mlp"])
    assert "recompute_modules has no effect" in full_recompute_notes


def test_multi_token_prediction_layer_has_deepseek_v3s_11_5b_parameters():
    """The weights' README gives 11.5 B, without the shared embedding and head."""
    all_layers = {"model__layers": 61}
    baseline = make_plan(DEEPSEEK, **all_layers).build_model()
    with_mtp = make_plan(DEEPSEEK, **all_layers, mtp_layers=1).build_model()
    assert with_mtp.parameters - baseline.parameters == pytest.approx(11.5e9, rel=0.015)
    *_, block, head = baseline.layers
    added_flop = block.forward_flop() + head.forward_flop() + 2 * 4096 * 2 * 7168**2
    assert with_mtp.forward_flop() - baseline.forward_flop() == pytest.approx(added_flop)


def test_multi_token_prediction_runs_on_the_last_stage_with_a_copy_of_the_embedding():
    pipelined = {"pipeline": 2, "mtp_layers": 1}
    result = simulate(make_plan(DEEPSEEK, **pipelined))
    assert result.job.layers_per_stage == [4, 5]
    assert any(row.axis == "embedding" for row in result.ledger)
    for stages in ([4, 4], [4, 5]):
        assert predict_step_time(DEEPSEEK, **pipelined, stages=stages) == result.step_time_s
    with pytest.raises(PlanError, match="decoder-only"):
        make_plan(DENSE_PLAN, model__name="bert-large", mtp_layers=1)


def test_megatron_export_includes_precision_mtp_layout_and_recompute_flags():
    keys = {"pipeline": 2, "stages": [5, 3], "mtp_layers": 1}
    keys["recompute_modules"] = ["mla_up_proj", "moe_act"]
    for precision, flags in {
        "fp8-block": "--fp8-recipe blockwise",
        "mxfp8": "--fp8-recipe mxfp8",
        "nvfp4": "--fp4-format e2m1",
    }.items():
        script = export_plan(make_plan(DEEPSEEK, **keys, precision=precision))
        assert flags in script
    for text in ("--num-layers 8", "--mtp-num-layers 1", "Et*5|t*3mL"):
        assert text in script
    assert "--recompute-modules mla_up_proj moe_act" in script


def test_torchtitan_export_quantizes_only_the_experts():
    keys = {"precision": "mxfp8", "quantized": "experts", "zero": 3}
    script = export_plan(make_plan(MOE_PLAN, **keys), "torchtitan")
    assert "--model.converters quantize.grouped_mm.mx\n" in script


def test_search_keeps_mtp_layers_and_does_not_slow_a_dualpipe_v_plan():
    best_plan = search(make_plan(DEEPSEEK, mtp_layers=1, precision="mxfp8", model__layers=4)).best
    assert "--mtp-num-layers 1" in export_plan(best_plan)
    assert best_plan.parallelism.expert <= 64  # within a rack
    dualpipe_v = make_plan(DENSE_PLAN, pipeline=4, schedule="dualpipe-v")
    best_plan = search(dualpipe_v, keep=["parallelism.schedule", "parallelism.pipeline"]).best
    assert simulate(best_plan).step_time_s <= simulate(dualpipe_v).step_time_s
