"""NVLink domains, Ulysses, DualPipeV, block scaling, module recompute, MTP."""

import pytest

from rehearsal import Plan, PlanError, search, simulate
from rehearsal.simulator.interop.exporting import export_plan
from rehearsal.simulator.output.reporting.defaults import default_warnings
from rehearsal.simulator.output.reporting.notes import plan_notes
from rehearsal.simulator.planning.libraries import unsupported

DENSE = {
    "model": {"name": "llama3-8b", "layers": 8, "sequence_length": 8192},
    "batch": {"global": 16, "micro": 1},
    "parallelism": {"zero": 1},
    "cluster": {"device": "h100", "devices_per_node": 8},
}
MOE = {
    "model": {"name": "qwen3-30b-a3b", "layers": 8, "sequence_length": 4096},
    "batch": {"global": 512, "micro": 1},
    "parallelism": {"expert": 32, "zero": 1},
    "cluster": {"device": "gb200-nvl72", "nodes": 32, "devices_per_node": 4},
}


def plan(base, **changes):
    dotted = {key.replace("__", "."): changes.pop(key) for key in [*changes] if "__" in key}
    return Plan.from_mapping(base).replace(dotted, **changes)


def step(base, **changes):
    return simulate(plan(base, **changes)).step_time_s


def notes(base, **changes):
    return " ".join(plan_notes(plan(base, **changes), "event"))


@pytest.mark.parametrize("device", ["gb200", "gb300-nvl72"])
def test_trays_take_as_long_as_the_racks_they_fill(device):
    racks = step(MOE, cluster__device=device, nodes=2, devices_per_node=64)
    assert step(MOE, cluster__device=device) == racks
    assert step(MOE, cluster__device=device, nvlink_domain=4) > 1.5 * racks
    assert "NVLink domains of 64 GPUs" in notes(MOE, cluster__device=device)


@pytest.mark.parametrize(
    ("nodes", "domains", "size"), [(2, 1, 8), (18, 1, 72), (19, 2, 40), (64, 4, 64), (72, 4, 72)]
)
def test_default_domains_share_racks_equally(nodes, domains, size):
    built = plan(MOE, nodes=nodes, expert=4, batch__global=4 * nodes).build_cluster()
    assert (built.num_nodes, built.devices_per_node) == (domains, size)
    assert built.adapters_per_node == size


def test_groups_that_straddle_racks_are_slower_and_reported():
    racks = {"nodes": 72, "batch__global": 576}
    assert step(MOE, **racks) > 1.3 * step(MOE, **racks, nvlink_domain=64)
    assert "nvlink_domain = 64 avoids that" in notes(MOE, **racks)
    assert "straddle" not in notes(MOE, **racks, nvlink_domain=64)


def test_noise_and_stragglers_keep_the_domains():
    assert step(MOE, jitter=0.001) == pytest.approx(step(MOE), rel=0.01)
    slow = step(MOE, cluster__stragglers=[{"nodes": [31], "slowdown": 1.1}])
    assert 1 < slow / step(MOE) < 1.11


NICS = {"link": "infiniband-ndr", "adapters_per_node": 4}
GRAPHS = [
    {"topology": "fat-tree"},
    {"topology": "rail-optimized", "groups": 2, "spines": 4},
    {"topology": "leaf-spine", "leaves": 2, "spines": 2},
]


@pytest.mark.parametrize("graph", GRAPHS, ids=lambda graph: graph["topology"])
def test_a_non_blocking_graph_keeps_the_domains_of_the_switch(graph):
    racks = plan(MOE, cluster__network=NICS | graph)
    assert not default_warnings(racks)
    time = simulate(racks).step_time_s
    assert time == pytest.approx(step(MOE, cluster__network=NICS), rel=0.02)
    assert step(MOE, cluster__network=NICS | graph, nvlink_domain=4) > 1.5 * time


@pytest.mark.parametrize("graph", GRAPHS, ids=lambda graph: graph["topology"])
def test_only_traffic_between_domains_reaches_the_network(graph):
    router = simulate(plan(MOE, cluster__network=NICS | graph)).routed.builder.router
    routes = router.routes([(5, 62), (62, 5), (5, 64), (5, 6)])
    there, back, apart, near = (
        [router.link_name(link) for link in routes.of(pair)[0]] for pair in range(4)
    )
    is_railed = graph["topology"] == "rail-optimized"
    assert there == (
        ["host 1.1 → server 1", "server 15 → host 15.2"]
        if is_railed
        else ["node 1: device 1 → switch", "node 15: switch → device 2"]
    )
    assert routes.of(1)[0].tolist() == (routes.of(0)[0] ^ 1).tolist()
    assert (len(back), near[0]) == (2, there[0])
    assert len(apart) > 4


def test_stragglers_on_a_graph_keep_the_domains_and_another_job_does_not(tmp_path):
    ring = {"nodes": 8, "expert": 8, "cluster__network": NICS | {"topology": "ring"}}
    stragglers = [{"nodes": [7], "slowdown": 1.1}]
    slow = simulate(plan(MOE, **ring, cluster__stragglers=stragglers)).to_json()
    assert 1 < slow["step_time_s"] / step(MOE, **ring) < 1.11
    other = tmp_path / "other.toml"
    other.write_text(plan(MOE, **ring).dump())
    others = [{"plan": str(other), "first_node": 8}]
    shared = ring | {"cluster__network": NICS | {"topology": "fat-tree", "k": 4}}
    (warning,) = default_warnings(plan(MOE, **shared, cluster__background=others))
    assert "NVLink between nodes is not modelled" in warning


@pytest.mark.parametrize("graph", GRAPHS, ids=lambda graph: graph["topology"])
def test_cross_traffic_keeps_the_domains(graph):
    racks = plan(MOE, cluster__network=NICS | graph)
    flows = [{"from": 1, "to": 30, "rate": "1600 Gbit/s"}]
    crossed = racks.replace({"cluster.background": flows})
    assert not default_warnings(crossed)
    assert 1 < simulate(crossed).step_time_s / simulate(racks).step_time_s < 1.2


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"nvlink_domain": 10}, "multiple of 4"),
        ({"nvlink_domain": 128}, "at most 72"),
        ({"nvlink_domain": 8, "cluster__device": "mi300x"}, "over NVLink"),
    ],
)
def test_impossible_domains_are_refused(changes, message):
    with pytest.raises(PlanError, match=message):
        plan(MOE, **changes)


ULYSSES = {"context": 8, "context_method": "ulysses"}


@pytest.mark.parametrize(("kv_heads", "sent_heads"), [(32, 32), (8, 8), (2, 8)])
def test_ulysses_sends_queries_keys_values_and_output(kv_heads, sent_heads):
    """4 s h / c elements per layer and pass without GQA (arXiv:2309.14509)."""
    result = simulate(plan(DENSE, **ULYSSES, kv_heads=kv_heads))
    rows = [row for row in result.ledger if row.op == "all-to-all"]
    per_pass = 2 * 8192 / 8 * 128 * 2 * (32 + sent_heads)
    assert sum(row.bytes for row in rows) == 16 * 8 * 2 * per_pass


def test_ulysses_computes_what_one_gpu_would_with_fewer_heads():
    split = simulate(plan(DENSE, **ULYSSES))
    assert split.mfu == pytest.approx(split.hfu)
    assert step(DENSE) < split.step_time_s < 1.6 * step(DENSE)


def test_ulysses_needs_whole_heads():
    with pytest.raises(PlanError, match="32 heads are not divisible by TP 8 x CP 8"):
        plan(DENSE, **ULYSSES, tensor=8, nodes=8)


def test_ulysses_is_exported_where_it_exists():
    assert "--cp-comm-type a2a" in export_plan(plan(DENSE, **ULYSSES), "megatron-lm")
    config = export_plan(plan(DENSE, **ULYSSES), "deepspeed")
    assert '"sequence_parallel_size": 8' in config
    for changes in (
        {"library": "torchtitan", "zero": 3},
        {"library": "megatron-lm", "kv_heads": 4},
    ):
        assert list(unsupported(plan(DENSE, **ULYSSES, **changes)))


def test_dualpipe_v_is_half_a_dualpipe():
    """The same stages on half the GPUs: as long for half the batch, as much memory."""
    folded = simulate(plan(DENSE, pipeline=4, schedule="dualpipe-v", devices_per_node=4))
    both = simulate(plan(DENSE, pipeline=8, schedule="dualpipe", batch__global=32))
    assert folded.step_time_s == pytest.approx(both.step_time_s, rel=0.03)
    assert folded.memory.weights == pytest.approx(both.memory.weights, rel=0.01)
    assert folded.memory.activations == pytest.approx(both.memory.activations, rel=0.01)


def test_dualpipe_v_is_exported_to_torchtitan():
    folded = plan(DENSE, pipeline=4, schedule="dualpipe-v", zero=3)
    assert "pipeline_parallel_schedule DualPipeV" in export_plan(folded, "torchtitan")


ACROSS = {"cluster__device": "h100", "nodes": 4, "devices_per_node": 8}


def test_overlap_without_a_pipeline_hides_all_to_alls_for_one_layer_of_memory():
    plain = simulate(plan(MOE, **ACROSS))
    paired = simulate(plan(MOE, **ACROSS, overlap_passes=True))
    exposed = plain.breakdown.exposed_communication_s
    assert 0.15 * exposed < plain.step_time_s - paired.step_time_s < exposed
    assert 1 < paired.memory.activations / plain.memory.activations <= 9 / 8
    whole = simulate(plan(MOE, **ACROSS, overlap_passes=True), is_folded=False)
    assert whole.step_time_s == pytest.approx(paired.step_time_s, rel=0.02)


def test_overlap_needs_two_micro_batches():
    one = {**ACROSS, "batch__global": 32}
    assert step(MOE, **one, overlap_passes=True) == step(MOE, **one)


BLACKWELL = {"cluster__device": "b200", "library": "megatron-lm"}


def test_narrower_formats_are_faster_but_not_by_their_peaks():
    bf16, mxfp8, nvfp4 = (
        step(DENSE, **BLACKWELL, precision=each) for each in ("bf16", "mxfp8", "nvfp4")
    )
    assert bf16 / 2 < mxfp8 < bf16
    assert bf16 / 4 < nvfp4 < mxfp8


@pytest.mark.parametrize(
    ("precision", "bits"), [("fp8-block", 8.25), ("mxfp8", 8.25), ("nvfp4", 4.5)]
)
def test_block_scaled_tensors_count_their_scales(precision, bits):
    """Inputs of the four GEMMs are saved narrow; attention's output is kept as well."""
    wide = simulate(plan(DENSE, **BLACKWELL)).memory
    narrow = simulate(plan(DENSE, **BLACKWELL, precision=precision)).memory
    inputs = 4096 + 4096 + 14336
    saved = 8 * 8192 * ((2 - bits / 8) * inputs - bits / 8 * 4096)
    assert wide.activations - narrow.activations == pytest.approx(saved)
    weights = 8 * (4096 * (4096 + 6144) + 3 * 4096 * 14336)
    assert narrow.weights - wide.weights == pytest.approx(weights * bits / 4, rel=1e-3)


def test_torchao_saves_memory_only_with_nvfp4():
    titan = {"cluster__device": "b200", "library": "torchtitan-compiled", "zero": 3}
    titan["recompute"] = "none"
    wide = simulate(plan(DENSE, **titan))
    narrow = simulate(plan(DENSE, **titan, precision="mxfp8"))
    assert narrow.memory_peak_bytes == wide.memory_peak_bytes
    assert narrow.step_time_s < wide.step_time_s
    fp4 = simulate(plan(DENSE, **titan, precision="nvfp4"))
    assert fp4.memory.activations < wide.memory.activations


def test_the_gains_of_dense_and_expert_gemms_add_up():
    large = {"model__name": "mixtral-8x7b", "expert": 8, "batch__micro": 4}
    wide = step(MOE, **large)
    everything, experts, dense = (
        wide - step(MOE, **large, precision="mxfp8", quantized=scope)
        for scope in ("all", "experts", "dense")
    )
    assert 0 < dense < experts
    assert everything == pytest.approx(dense + experts, rel=0.05)


@pytest.mark.parametrize(
    ("device", "precision"),
    [("a100", "fp8-block"), ("h100", "mxfp8"), ("h100", "nvfp4"), ("mi355x", "nvfp4")],
)
def test_formats_need_their_hardware(device, precision):
    with pytest.raises(PlanError, match=f"{device} does not support {precision}"):
        plan(DENSE, cluster__device=device, precision=precision)


DEEPSEEK = {
    "model": {"name": "deepseek-v3", "layers": 8, "sequence_length": 4096},
    "batch": {"global": 512, "micro": 1},
    "parallelism": {"expert": 64},
    "training": {"library": "megatron-bridge"},
    "cluster": {"device": "gb200-nvl72", "nodes": 32, "devices_per_node": 4},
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
def test_a_recomputed_module_frees_its_tensors(module, layers, elements):
    plain = simulate(plan(DEEPSEEK))
    dropped = simulate(plan(DEEPSEEK, recompute_modules=[module]))
    freed = plain.memory.activations - dropped.memory.activations
    assert freed == 2 * 4096 * layers * elements
    assert plain.step_time_s < dropped.step_time_s < step(DEEPSEEK, recompute="full")


def test_a_recomputed_moe_layer_repeats_its_all_to_alls():
    def sent(**changes):
        rows = simulate(plan(DEEPSEEK, **changes)).ledger
        return sum(row.bytes for row in rows if row.op == "all-to-all")

    assert sent(recompute_modules=["moe"]) == sent(recompute="full") == 1.5 * sent()


def test_core_attention_is_the_default_module():
    gpt = {"model__name": "gpt2", "sequence_length": 1024, "recompute": "selective"}
    assert step(DENSE, **gpt) == step(DENSE, **gpt, recompute_modules=["core_attn"])


def test_modules_must_exist_and_need_selective_recomputation():
    with pytest.raises(PlanError, match="llama3-8b has no moe_act module"):
        plan(DENSE, recompute_modules=["moe_act"])
    full = notes(DENSE, recompute="full", recompute_modules=["mlp"])
    assert "recompute_modules has no effect" in full


def test_mtp_has_the_parameters_of_deepseeks_module():
    """The weights' README gives 11.5 B, without the shared embedding and head."""
    whole = {"model__layers": 61}
    plain = plan(DEEPSEEK, **whole).build_model()
    longer = plan(DEEPSEEK, **whole, mtp_layers=1).build_model()
    assert longer.parameters - plain.parameters == pytest.approx(11.5e9, rel=0.015)
    *_, block, head = plain.layers
    added = block.forward_flop() + head.forward_flop() + 2 * 4096 * 2 * 7168**2
    assert longer.forward_flop() - plain.forward_flop() == pytest.approx(added)


def test_mtp_runs_on_the_last_stage_with_a_copy_of_the_embedding():
    staged = {"pipeline": 2, "mtp_layers": 1}
    result = simulate(plan(DEEPSEEK, **staged))
    assert result.job.layers_per_stage == [4, 5]
    assert any(row.axis == "embedding" for row in result.ledger)
    for stages in ([4, 4], [4, 5]):
        assert step(DEEPSEEK, **staged, stages=stages) == result.step_time_s
    with pytest.raises(PlanError, match="decoder-only"):
        plan(DENSE, model__name="bert-large", mtp_layers=1)


def test_megatron_export_has_all_of_them():
    keys = {"pipeline": 2, "stages": [5, 3], "mtp_layers": 1}
    keys["recompute_modules"] = ["mla_up_proj", "moe_act"]
    for precision, flags in {
        "fp8-block": "--fp8-recipe blockwise",
        "mxfp8": "--fp8-recipe mxfp8",
        "nvfp4": "--fp4-format e2m1",
    }.items():
        script = export_plan(plan(DEEPSEEK, **keys, precision=precision))
        assert flags in script
    for text in ("--num-layers 8", "--mtp-num-layers 1", "Et*5|t*3mL"):
        assert text in script
    assert "--recompute-modules mla_up_proj moe_act" in script


def test_torchtitan_export_quantizes_only_the_experts():
    keys = {"precision": "mxfp8", "quantized": "experts", "zero": 3}
    script = export_plan(plan(MOE, **keys), "torchtitan")
    assert "--model.converters quantize.grouped_mm.mx\n" in script


@pytest.mark.slow
def test_search_keeps_the_features_and_can_choose_dualpipe_v():
    best = search(plan(DEEPSEEK, mtp_layers=1, precision="mxfp8", model__layers=4)).best
    assert "--mtp-num-layers 1" in export_plan(best)
    assert best.parallelism.expert <= 64  # within a rack
    folded = plan(DENSE, pipeline=4, schedule="dualpipe-v")
    best = search(folded, keep=["parallelism.schedule", "parallelism.pipeline"]).best
    assert simulate(best).step_time_s <= simulate(folded).step_time_s
