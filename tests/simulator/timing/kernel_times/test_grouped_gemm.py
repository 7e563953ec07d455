"""Each implementation of the experts' GEMMs has its own device time and host time."""

import json

import pytest

from rehearsal import Plan, PlanError, capture, export_plan, simulate
from rehearsal.simulator.lowering.layers.layer_passes import build_layer_passes
from rehearsal.simulator.output.reporting.citations import format_sources
from rehearsal.simulator.output.reporting.critical_path import compute_contributions
from rehearsal.simulator.prediction.assumptions.candidates import iter_candidates
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from tests.simulator.interop.importing.helpers import MEGATRON_COMMAND, import_files
from tests.simulator.reports import explained_report, find_assumption

PLAN = {
    "model": {"name": "qwen3-30b-a3b", "layers": 2, "sequence_length": 8192},
    "batch": {"global": 1, "micro": 1},
    "parallelism": {"recompute": "none"},
    "training": {"library": "hf-ddp-5"},
    "cluster": {"device": "h100", "gpus_per_node": 1},
}
KEY = "training.grouped_gemm"
STACKED = "training.stacked_experts"
IMPLEMENTATIONS = ("transformer-engine", "torch", "triton", "loop")
LORA = {"model.lora_rank": 8, "model.lora_targets": ["experts"]}
SHORT = {"model.sequence_length": 128}


def make_plan(changes):
    return Plan.from_mapping(PLAN, changes)


def predict(changes):
    return simulate(make_plan(changes), engine="analytical")


def block_timings(changes):
    """Return the timings of a transformer layer's forward and backward passes."""
    plan = resolve_plan(make_plan(changes))
    passes = build_layer_passes(plan.built_model.layers[1], plan.timing_shard_spec, "none")
    cost_model = build_cost_model(plan)
    return (
        cost_model.items_timing(passes.forward, "forward"),
        cost_model.items_timing(passes.backward, "backward"),
    )


def with_parameters(tmp_path, text):
    path = tmp_path / "site.toml"
    path.write_text(f'format = 1\nbasis = "a test"\nbase = "h100"\n[parameters]\n{text}', "utf-8")
    return {"cluster.profile": str(path)}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "torch"),
        ({"cluster.device": "b200"}, "torch"),
        ({"cluster.device": "a100"}, "torch-fallback"),
        ({"cluster.device": "rtx-5090"}, "torch-fallback"),
        ({"cluster.device": "mi300x"}, "torch-fallback"),
        ({"training.precision": "fp16"}, "torch-fallback"),
        ({"model.kernels": "liger"}, "triton"),
        ({KEY: "loop"}, "stacked-loop"),
        ({STACKED: False}, "loop"),
        ({"training.library": "hf-ddp"}, "loop"),
        ({"training.library": "hf-ddp", STACKED: True}, "torch"),
        ({"training.library": "hf-ddp", STACKED: True, KEY: "loop"}, "stacked-loop"),
        ({"training.library": "deepspeed", "model.kernels": "fused-norm", KEY: "loop"}, "loop"),
        ({"training.library": "torchtitan"}, "torch"),
        ({"training.library": "megatron-lm"}, "transformer-engine"),
        ({"training.library": "nemo", "cluster.device": "mi300x", KEY: "triton"}, "triton"),
        ({"training.library": "maxtext"}, "fused"),
    ],
)
def test_grouped_gemm_follows_library_device_and_precision(changes, expected):
    assert predict(changes).job.profile.moe.grouped_gemm == expected


def test_loop_takes_the_measured_time_per_expert():
    """Liger-Kernel @ead96b6 times transformers' loop over 8 and 128 experts on an H100."""
    few, many = (block_timings({KEY: "loop", "model.experts": count}) for count in (8, 128))
    forward, backward = (
        more.device_time - fewer.device_time for fewer, more in zip(few, many, strict=True)
    )
    assert forward == pytest.approx(32.04e-3 - 4.48e-3, rel=0.2)
    assert backward == pytest.approx(222.8e-3 - 5.9e-3, rel=0.2)


@pytest.mark.parametrize(
    "library", ["hf-ddp-5", "hf-fsdp", "deepspeed", "deepspeed-0.20", "unsloth"]
)
def test_loop_of_transformers_5_has_a_quadratic_backward_pass(library):
    stacked, separate = (
        block_timings({"training.library": library} | changes)[1].compute_time
        for changes in ({KEY: "loop"}, {STACKED: False})
    )
    assert stacked > 5 * separate


def test_stacked_loop_under_fsdp_takes_over_half_of_a_measured_step():
    """TRL's SFT benchmark report of April 2026 has 30.7 s. Separate modules would take 11 s."""
    changes = {KEY: "loop", "training.library": "hf-fsdp", "batch.global": 16}
    changes |= {"model.layers": 48, "model.sequence_length": 16384}
    changes |= {"parallelism.zero": 3, "parallelism.recompute": "full"}
    changes |= {"cluster.nodes": 2, "cluster.gpus_per_node": 8}
    changes["training.attention_kernel"] = "flash-2"  # which SDPA selected before cuDNN 9.15.1
    assert 16.8 < predict(changes).step_time_s < 30.7


def test_zero_3_keeps_stacked_experts_until_the_backward_pass_also_in_a_loop():
    job = {"training.library": "deepspeed", "parallelism.zero": 3, "model.layers": 16} | SHORT
    job |= {"batch.global": 8, "cluster.gpus_per_node": 8}
    grouped, loop, modules = (
        predict(job | changes).memory_peak_bytes
        for changes in ({}, {KEY: "loop"}, {STACKED: False})
    )
    assert loop == pytest.approx(grouped, rel=0.01)
    assert modules < loop - 5e9


def test_stated_loop_names_the_release_that_it_assumes():
    assumption = find_assumption(predict({"training.library": "hf-fsdp", KEY: "loop"}), STACKED)
    assert assumption.alternative == {STACKED: False}
    assert assumption.time_ratio < 1


def test_diagnosis_tries_the_loops_of_both_releases():
    candidates = iter_candidates(predict({"training.library": "hf-fsdp"}))
    changes = [dict(each.variant.changes) for each in candidates if each.cause == KEY]
    assert changes == [{KEY: "loop"}, {STACKED: False}]


@pytest.mark.parametrize(
    ("implementation", "least", "most"),
    [("torch", 0, 0), ("triton", 0, 0), ("transformer-engine", 15e-6, 25e-6), ("loop", 2e-4, 3e-4)],
)
def test_host_time_of_each_further_expert(implementation, least, most):
    few, many = (block_timings({KEY: implementation, "model.experts": n})[0] for n in (28, 128))
    assert least <= (many.host_time - few.host_time) / 100 <= most


def test_synchronization_idles_the_gpu_unless_a_cuda_graph_runs():
    def idle_time(changes):
        forward, _ = block_timings(SHORT | changes)
        return forward.device_time - forward.compute_time

    assert idle_time({}) == pytest.approx(0)
    assert idle_time({"cluster.device": "a100"}) > 0.3e-3
    assert idle_time({KEY: "loop"}) > 20e-3
    assert idle_time({KEY: "loop", "training.cuda_graph": True}) == pytest.approx(0)


def test_critical_path_counts_idle_time_once():
    result = predict({KEY: "loop"})
    parts = {part.name: part.time for part in compute_contributions(result)}
    assert sum(parts.values()) == pytest.approx(result.step_time_s)
    assert "routing" not in parts


def test_megatron_has_the_most_routing_operators(tmp_path):
    def routing_time(library):
        slow, fast = (
            block_timings({"training.library": library, **with_parameters(tmp_path, text)})[0]
            for text in ('"software.host_moe" = "2 ms"', '"software.host_moe" = "1.0 ms"')
        )
        return slow.host_time - fast.host_time

    assert routing_time("megatron-lm") > routing_time("torchtitan") > routing_time("hf-ddp-5") > 0


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_stored_parameters_slow_every_implementation(implementation, tmp_path):
    def compute_time(text):
        return block_timings({KEY: implementation, **with_parameters(tmp_path, text)})[
            0
        ].compute_time

    default = compute_time("")
    added = compute_time('"software.expert_gemm" = "30 us"') - default
    assert added == pytest.approx(2 * 128 * 30e-6, rel=0.1)
    assert compute_time('"software.grouped_gemm" = 1.5') > 1.05 * default


def test_state_space_scans_do_not_count_as_experts(tmp_path):
    path = tmp_path / "config.json"
    config = {"model_type": "mamba2", "hidden_size": 1024, "num_heads": 32, "num_hidden_layers": 2}
    path.write_text(
        json.dumps(
            config
            | {
                "vocab_size": 1024,
                "head_dim": 64,
                "state_size": 128,
                "n_groups": 1,
                "expand": 2,
                "conv_kernel": 4,
                "chunk_size": 256,
            }
        )
    )
    mamba = {"model.name": None, "model.file": str(path)}
    slow_experts = with_parameters(tmp_path, '"software.expert_gemm" = "30 us"')
    assert predict(mamba | slow_experts).step_time_s == predict(mamba).step_time_s


def test_low_rank_grouped_gemms_add_little_to_frozen_experts():
    frozen = {"model.kernels": "liger", **LORA, "model.lora_targets": ["q_proj"]}
    adapted, base = (block_timings(changes)[0] for changes in (frozen | LORA, frozen))
    assert base.compute_time < adapted.compute_time < 1.4 * base.compute_time


def test_peft_merges_the_adapters_of_stacked_experts():
    merged, separate = (
        predict(SHORT | LORA | {"model.lora_targets": targets})
        for targets in (["experts"], ["down_proj"])
    )
    expert_bytes = 2 * 2 * 128 * 3 * 2048 * 768
    assert merged.memory_peak_bytes - separate.memory_peak_bytes > 0.9 * expert_bytes
    assert merged.job.model.parameters == 2 * 128 * 8 * (2048 + 2 * 768 + 768 + 2048)
    liger = predict(SHORT | LORA | {"model.kernels": "liger"})
    assert merged.job.model.forward_flop() == pytest.approx(liger.job.model.forward_flop())


def test_fp8_shortens_large_grouped_gemms_and_adds_launches():
    megatron = {"training.library": "megatron-lm", "model.name": "mixtral-8x7b"}
    bf16, fp8 = (block_timings(megatron | {"training.precision": p})[0] for p in ("bf16", "fp8"))
    assert 1.2 < bf16.compute_time / fp8.compute_time < 2
    assert fp8.host_time > bf16.host_time


@pytest.mark.extras
def test_captured_experts_and_their_config_take_the_same_time(tmp_path):
    pytest.importorskip("transformers")
    config = {"model_type": "mixtral", "hidden_size": 256, "intermediate_size": 512}
    config |= {"num_hidden_layers": 4, "num_attention_heads": 4, "num_key_value_heads": 2}
    config |= {"num_local_experts": 8, "num_experts_per_tok": 2, "vocab_size": 1024}
    (tmp_path / "config.json").write_text(json.dumps(config))
    file = capture(tmp_path, precisions=["bf16"], sequence_length=128).save(tmp_path / "net.json")
    for changes in ({}, {KEY: "loop"}, {"cluster.device": "a100"}):
        captured, built_in = (
            predict(
                SHORT
                | changes
                | {"model.name": None, "model.layers": None, "model.file": str(path)}
            )
            for path in (file, tmp_path / "config.json")
        )
        assert captured.step_time_s == pytest.approx(built_in.step_time_s, rel=0.15)


def test_report_names_the_implementation_and_its_source():
    result = predict({KEY: "triton", "cluster.device": "h200"})
    assert "triton grouped GEMMs" in explained_report(result)
    assert "grouped GEMM triton, measured on h100-sxm5-80gb: " in format_sources(result)
    assumption = find_assumption(predict({"training.library": "hf-fsdp"}), KEY)
    assert (assumption.value, assumption.alternative) == ("torch", {KEY: "loop"})
    assert assumption.time_ratio > 1


def test_key_is_reported_as_unused_in_a_dense_model():
    plan = resolve_plan(make_plan({"model.name": "llama3-8b", KEY: "loop"}))
    assert find_unused_keys(plan)[KEY] == "the model has no routed experts"


@pytest.mark.parametrize(
    ("flag", "expected"), [("--moe-grouped-gemm", None), ("--no-moe-grouped-gemm", "loop")]
)
def test_megatron_option_survives_import_and_export(flag, expected, tmp_path):
    script = f"{MEGATRON_COMMAND} --swiglu --bf16 --num-experts 8 {flag}"
    plan = import_files(tmp_path, {"a.sh": script}).plan
    assert plan.training.grouped_gemm == expected
    assert flag in export_plan(plan).split()
    with pytest.raises(PlanError, match="use transformer-engine or loop"):
        export_plan(plan.replace({KEY: "triton"}))


def test_experts_implementation_survives_import_and_export(tmp_path):
    config = "base_model: Qwen/Qwen3-30B-A3B\nmicro_batch_size: 1\nsequence_len: 1024\n"
    config += "adapter: lora\nexperts_implementation: eager\n"
    plan = import_files(tmp_path, {"a.yml": config}).plan
    assert plan.training.grouped_gemm == "loop"
    assert 'experts_implementation="eager"' in export_plan(plan, "accelerate")
