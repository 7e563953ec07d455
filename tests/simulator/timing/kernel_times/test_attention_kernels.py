"""Which attention kernel a plan runs, and what vendor, precision, mask and head dimension cost."""

import json

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.attention import (
    attention_kernels,
    kernel_coefficients,
)
from rehearsal.simulator.profiles.kernel_rates.references import load_kernel_rates
from rehearsal.simulator.timing.attention_choice import resolve_attention_kernel
from rehearsal.topologies.catalogue import device_names

PLAN = {
    "model": {"name": "llama3-8b", "layers": 1, "sequence_length": 8192},
    "batch": {"global": 1, "micro": 1},
    "training": {"library": "ddp"},
    "cluster": {"device": "a100", "gpus_per_node": 1},
}
MISTRAL_CONFIG = {
    "model_type": "mistral",
    "num_hidden_layers": 1,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "intermediate_size": 14336,
    "vocab_size": 32000,
    "max_position_embeddings": 32768,
}


def build(changes, model=PLAN["model"]):
    return build_job(resolve_plan(Plan.from_mapping({**PLAN, "model": model}, changes)))


def attention_time(changes):
    return kernel_class_times(build(changes))["attention"]


@pytest.mark.parametrize(
    ("device", "settings", "kernel"),
    [
        ("mi355x", {"library": "megatron-bridge"}, "aiter"),
        ("mi325x", {"library": "nemo"}, "aiter"),
        ("mi300x", {"library": "maxtext"}, "aiter"),
        ("mi250x-gcd", {"library": "megatron-lm"}, "ck"),
        ("mi300x", {"library": "fsdp"}, "triton"),
        ("mi300x", {"library": "hf-ddp-5"}, "triton"),
        ("mi300x", {"attention_kernel": "flash-2"}, "ck"),
        ("mi300x", {"attention_kernel": "aiter", "precision": "fp32"}, "triton"),
        ("h100", {"library": "hf-ddp-5"}, "cudnn"),
        ("h100", {"attention_kernel": "aiter"}, "flash-3"),
        ("h100", {"attention_kernel": "flash-3", "precision": "tf32"}, "efficient-fp32"),
        ("b200", {"library": "fsdp"}, "cudnn"),
        ("rtx-5090", {"library": "fsdp"}, "flash-2"),
        ("rtx-pro-6000", {"library": "megatron-lm"}, "flash-2"),
    ],
)
def test_kernel_follows_from_gpu_library_and_precision(device, settings, kernel):
    changes = {f"training.{key}": value for key, value in settings.items()}
    job = build({"cluster.device": device, **changes})
    assert resolve_attention_kernel(job.plan, job.model, job.cluster.device, job.profile) == kernel


def test_every_kernel_that_a_gpu_offers_has_rates():
    for device in map(load_device, device_names()):
        for kernel in (*attention_kernels(device), *attention_kernels(device, "fp32")):
            fields = kernel_coefficients(device, kernel, load_kernel_rates())
            assert 0 < fields["attention_efficiency"] <= 1.1, (device.name, kernel)


@pytest.mark.parametrize("device", ["mi300x", "mi325x", "mi350x", "mi355x"])
def test_aiter_beats_composable_kernel_which_beats_sdpa(device):
    tuned, ck, sdpa = (
        attention_time({"cluster.device": device, "training.attention_kernel": kernel})
        for kernel in ("aiter", "ck", "sdpa")
    )
    assert 1.5 * tuned < ck < sdpa / 1.3


@pytest.mark.parametrize("device", ["a100", "h100", "rtx-4090", "mi300x"])
def test_tf32_does_not_speed_up_attention(device):
    bf16, tf32, fp32 = (
        attention_time({"cluster.device": device, "training.precision": precision})
        for precision in ("bf16", "tf32", "fp32")
    )
    assert tf32 == pytest.approx(fp32, rel=0.01)
    assert tf32 > 5 * bf16


def test_padding_mask_computes_every_score_with_the_memory_efficient_kernel():
    efficient = attention_time({"training.attention_kernel": "efficient"})
    assert efficient / attention_time({}) == pytest.approx(2, rel=0.1)
    assert attention_time({"model.attention": "masked"}) / efficient == pytest.approx(2, rel=0.1)


def test_sliding_window_saves_nothing_if_sdpa_gets_it_as_a_mask(tmp_path):
    def time(attention, window):
        path = tmp_path / f"{window}.json"
        path.write_text(json.dumps({**MISTRAL_CONFIG, "sliding_window": window}))
        model = {"file": str(path), "sequence_length": 8192, "attention": attention}
        return kernel_class_times(build({}, model))["attention"]

    assert time("flash", 1024) < 0.5 * time("flash", 4096)
    assert time("masked", 1024) == pytest.approx(time("masked", 4096))


def test_cudnn_takes_a_mask_but_skips_no_scores():
    masked = attention_time({"cluster.device": "b200", "model.attention": "masked"})
    # A causal kernel skips almost half of the scores, and reading the mask slows each one down.
    assert 1.6 < 0.57 * masked / attention_time({"cluster.device": "b200"}) < 2.0


def test_head_dimension_is_padded_to_that_of_a_compiled_kernel():
    narrow, padded = (attention_time({"model.head_dim": width}) for width in (80, 96))
    assert narrow == pytest.approx(padded, rel=0.02)


def test_latent_attention_is_slow_on_mi300x_but_not_on_mi355x():
    widths = {
        "kv_lora_rank": 512,
        "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64,
        "v_head_dim": 128,
    }
    latent = {f"model.{key}": width for key, width in {**widths, "kv_heads": 32}.items()}

    def slowdown(device):
        tuned = {"cluster.device": device, "training.attention_kernel": "aiter"}
        wide = attention_time(tuned | latent)
        return wide / attention_time(tuned)

    assert slowdown("mi355x") < 1.5
    assert slowdown("mi300x") > 3


@pytest.mark.parametrize("precision", ["bf16", "fp8"])
def test_mi355x_trains_llama_about_as_fast_as_b200(precision):
    # AMD's ROCm blog of 2 December 2025 has 1.02 and 1.08, and MLPerf Training 5.1 has 0.85.
    def step_time(device):
        plan = {
            "model": {"name": "llama3-8b"},
            "batch": {"global": 128, "micro": 2},
            "training": {"library": "megatron-bridge", "precision": precision},
            "cluster": {"device": device, "gpus_per_node": 8},
        }
        return simulate(Plan.from_mapping(plan), engine="analytical").step_time_s

    assert 0.8 <= step_time("b200") / step_time("mi355x") <= 1.1


def test_kernels_written_for_a_gpu_beat_flash_attention_2():
    def speedup(device, kernel):
        old, new = (
            attention_time({"cluster.device": device, "training.attention_kernel": name})
            for name in ("flash-2", kernel)
        )
        return old / new

    assert 1.5 < speedup("h100", "flash-3") < 2.0  # arXiv:2407.08608, abstract
    assert 2.8 < speedup("b200", "cudnn") < 3.6  # 3.1 in attention-kernels.csv
    assert speedup("a100", "flash-3") == 1
