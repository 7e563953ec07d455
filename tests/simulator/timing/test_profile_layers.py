"""Calibration profiles combine hardware rates with software and site slowdowns."""

import math
import re
from dataclasses import replace

import pytest

from rehearsal import Plan, calibrate, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.elementwise import memory_pass_rates
from rehearsal.simulator.profiles.kernel_rates.references import load_kernel_rates
from rehearsal.simulator.profiles.slowdowns import default_parameter_values, slowdown_parameters
from rehearsal.topologies.catalogue import get_link
from tests.simulator.reports import explained_report

DENSE = {
    "model": {"name": "llama3-8b", "layers": 2, "sequence_length": 8192},
    "batch": {"global": 16, "micro": 1},
    "training": {"library": "fsdp"},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}
MOE = {
    "model.name": "qwen3-30b-a3b",
    "model.sequence_length": 4096,
    "training.library": "megatron-bridge",
    "cluster.nodes": 2,
    "parallelism.expert": 16,
}


def predict(changes):
    return simulate(Plan.from_mapping(DENSE, changes), engine="analytical")


def step_time(changes):
    return predict(changes).step_time_s


def write_profile(tmp_path, text, base="h100"):
    path = tmp_path / "mine.toml"
    path.write_text(f'format = 1\nbasis = "a test"\nbase = "{base}"\n{text}', "utf-8")
    return {"cluster.profile": str(path)}


@pytest.mark.parametrize("library", ["fsdp", "nemo", "hf-fsdp", "llm-foundry"])
def test_newer_attention_kernels_are_faster_under_any_library(library):
    times = [
        step_time({"training.library": library, "training.attention_kernel": kernel})
        for kernel in ("flash-3", "flash-2", "flash-1")
    ]
    assert times == sorted(set(times))


def test_gpu_that_lacks_requested_attention_kernel_uses_its_fastest():
    a100 = {"cluster.device": "a100-sxm4-80gb"}
    result = predict({**a100, "training.attention_kernel": "flash-3"})
    assert result.step_time_s == step_time({**a100, "training.attention_kernel": "flash-2"})
    assert "flash-2 attention" in explained_report(result)


def test_legacy_calibration_profile_names_select_attention_kernel_and_library_age():
    kernel = "training.attention_kernel"
    assert step_time({"cluster.profile": "h100-nemo-2025"}) == step_time({kernel: "cudnn"})
    assert step_time({"cluster.profile": "h100-nemo"}) > step_time({kernel: "cudnn"})
    assert step_time({"cluster.profile": "h100-nemo-2025", kernel: "sdpa"}) == step_time({})


def test_deepep_sends_a_token_once_to_each_node():
    deepep = predict({**MOE, "training.moe_dispatcher": "deepep"})
    assert deepep.plan.parallelism.expert_neighbours == 8
    assert deepep.step_time_s == step_time({**MOE, "parallelism.expert_neighbours": 8})
    assert deepep.step_time_s < step_time({**MOE, "training.moe_dispatcher": "nccl"})
    assert "a real MoE router" in explained_report(deepep)


def test_a_small_moe_step_is_launch_bound_unless_it_is_a_cuda_graph():
    small = {**MOE, "cluster.nodes": 1, "parallelism.expert": 8, "batch.global": 512}
    small |= {"model.layers": 8, "model.sequence_length": 128}
    assert predict(small).interval_kind == "moe"
    doubled = step_time({**small, "model.sequence_length": 256})
    assert doubled == pytest.approx(step_time(small), rel=0.02)
    assert step_time({**small, "training.cuda_graph": True}) < 0.7 * step_time(small)


def test_network_slowdown_in_calibration_profile_slows_only_multi_node_steps(tmp_path):
    slow_network = write_profile(tmp_path, '[parameters]\n"site.network" = 4\n')
    assert step_time(slow_network) == step_time({})
    assert step_time({**slow_network, "cluster.nodes": 2}) > step_time({"cluster.nodes": 2})
    assert predict(slow_network).job.profile.parameters == {
        **default_parameter_values(),
        "site.network": 4,
    }


@pytest.mark.parametrize("line", ['"site.netwrk" = 2', '"site.network" = 0'])
def test_invalid_profile_parameter_is_rejected(tmp_path, line):
    with pytest.raises(PlanError, match=r"site\.netw"):
        predict(write_profile(tmp_path, f"[parameters]\n{line}\n"))


def test_constants_set_in_user_profile_are_not_overridden_by_built_in_rates(tmp_path):
    result = predict(write_profile(tmp_path, '[constants]\nhost_forward = "90 us"\n'))
    assert result.job.profile.host_forward == pytest.approx(90e-6)
    assert result.job.profile.is_layered
    result = predict(write_profile(tmp_path, "[constants]\nmatrix_efficiency = 0.5\n"))
    assert result.job.profile.matrix_efficiency == 0.5
    assert not result.job.profile.is_layered


def test_custom_device_with_h100_calibration_profile_has_h100_step_time(tmp_path):
    path = tmp_path / "gpu.toml"
    path.write_text(
        'name = "mine"\nmemory = "80 GB"\nmemory_bandwidth = "3350 GB/s"\n'
        'num_units = 132\nfabric = "nvlink-4"\nprofile = "h100"\n'
        '[peak]\nfp32 = "67 TFLOP/s"\nbf16 = "989 TFLOP/s"\n',
        "utf-8",
    )
    assert step_time({"cluster.device": str(path)}) == pytest.approx(step_time({}), rel=0.01)


@pytest.mark.parametrize("name", ["h100", "a100", "mi300x"])
@pytest.mark.parametrize(
    "changes",
    [
        {"training.library": "hf-fsdp"},
        {"training.library": "hf-fsdp", "training.precision": "fp32"},
        {"training.library": "torchtitan", "model.name": "qwen3-30b-a3b"},
    ],
    ids=["eager", "fp32", "moe"],
)
def test_device_file_takes_the_kernels_of_its_profile(name, changes, tmp_path):
    device, path = load_device(name), tmp_path / "gpu.toml"
    peaks = "".join(
        f'{dtype} = "{device.peak[dtype]} FLOP/s"\n' for dtype in ("fp32", "fp16", "bf16")
    )
    path.write_text(
        f'name = "mine"\nmemory = "80 GB"\nmemory_bandwidth = "{device.memory_bandwidth} B/s"\n'
        f'num_units = {device.num_units}\nfabric = "{device.fabric}"\nprofile = "{name}"\n'
        f"[peak]\n{peaks}",
        "utf-8",
    )
    changes = {**changes, "cluster.gpus_per_node": 1, "batch.global": 1}
    mine, known = (predict({**changes, "cluster.device": key}) for key in (str(path), name))
    assert mine.step_time_s == pytest.approx(known.step_time_s, rel=0.05)
    assert (mine.interval_kind == "other-vendor") == (name == "mi300x")


def test_device_without_an_sm_count_or_fp32_peak_keeps_the_rates_of_access_patterns():
    h100, rates = load_device("h100"), load_kernel_rates()
    sparse = replace(h100, num_units=0, peak={"bf16": h100.peak["bf16"]})
    assert memory_pass_rates(sparse, rates) == memory_pass_rates(h100, rates) != {}


@pytest.mark.parametrize(
    ("device", "nodes", "parameter"),
    [
        ("rtx-4090", 1, "site.fabric"),
        ("l40s", 2, "site.fabric"),
        ("mi300x", 1, "site.fabric"),
        ("a100", 1, "site.nvlink"),
    ],
)
def test_no_nccl_protocol_escapes_a_slow_intra_node_link(device, nodes, parameter, tmp_path):
    job = {"cluster.device": device, "cluster.nodes": nodes, "training.library": "ddp"}
    job |= {"synchronization.overlap": False, "synchronization.bucket": "1 GB"}
    job |= {"cluster.network.link": "infiniband-ndr", "cluster.network.nics_per_node": 8}
    text = f'[parameters]\n"{parameter}" = 6\n'
    slow_site = write_profile(tmp_path, text, base=load_device(device).profile)
    typical, slow = (
        predict(changes).breakdown.exposed_communication_s for changes in (job, job | slow_site)
    )
    assert slow == pytest.approx(6 * typical, rel=0.1)


@pytest.mark.parametrize(
    ("device", "link", "slowdown"),
    [
        ("a100", "nvlink", 20),
        ("h100", "nvlink", 20),
        ("h800", "nvlink", 1),
        ("mi300x", "fabric", 20),
    ],
)
def test_a_slow_intra_node_link_limits_collectives_across_nodes(device, link, slowdown):
    job = {"cluster.device": device, "cluster.nodes": 2, "training.library": "ddp"}
    job |= {"synchronization.overlap": False, "synchronization.bucket": "1 GB"}
    job |= {"cluster.network.link": "infiniband-ndr", "cluster.network.nics_per_node": 8}
    result = predict(job | {f"cluster.slowdowns.{link}": slowdown})
    # Each GPU sends all its gradients through that link at least once, in two bytes or more.
    num_bytes = result.memory.gradients / 2
    port_rate = get_link(load_device(device).fabric).bandwidth / slowdown
    assert result.breakdown.exposed_communication_s > num_bytes / port_rate


def test_xla_step_time_with_eight_experts_stays_flat_from_8_to_256_devices():
    mixtral = {"model.name": "mixtral-8x7b", "training.library": "maxtext"}
    mixtral |= {"cluster.device": "tpu-v6e"}
    small_cluster_time, large_cluster_time = (
        step_time(
            {**mixtral, "cluster.gpus_per_node": num_devices, "batch.global": 4 * num_devices}
        )
        for num_devices in (8, 256)
    )
    assert large_cluster_time < 1.1 * small_cluster_time


@pytest.mark.parametrize(
    ("category", "changes"),
    [
        ("dense", {}),
        ("moe", {**MOE, "batch.micro": 4, "batch.global": 64}),
        ("long-context", {"model.sequence_length": 65536}),
        ("fine-tuning", {"model.lora_rank": 16}),
        ("launch-bound", {"model.name": "gpt2", "model.sequence_length": 64, "model.layers": 12}),
        ("very-large", {"cluster.nodes": 128, "batch.global": 1024}),
        ("other-vendor", {"cluster.device": "mi300x"}),
    ],
)
def test_prediction_interval_kind_matches_the_workload_category(category, changes):
    assert predict(changes).interval_kind == category


def test_launch_bound_megatron_step_is_slower_in_fp8_and_on_grace():
    small = {"model.sequence_length": 128, "batch.micro": 1, "batch.global": 512}
    small |= {"training.library": "megatron-lm", "cluster.gpus_per_node": 4}
    small |= {"model.name": "tinyllama-1.1b"}  # Llama 3's large weights would hide the launches
    on_xeon = step_time({**small, "cluster.device": "h200"})
    assert step_time({**small, "cluster.device": "h200", "training.precision": "fp8"}) > on_xeon
    assert step_time({**small, "cluster.device": "gh200"}) == pytest.approx(1.4 * on_xeon, rel=0.1)


MEGATRON_NODE = {"model.layers": 32, "batch.global": 32, "training.library": "megatron-bridge"}
MEGATRON_NODE |= {"parallelism.tensor": 2, "parallelism.zero": 1, "cluster.gpus_per_node": 4}


@pytest.mark.parametrize(
    ("device", "low", "high"), [("gh200", 1.12, 1.2), ("gh200-144gb", 1.12, 1.2), ("gb200", 1, 1)]
)
def test_a_fitted_constant_slows_the_kernels_of_gh200_alone(tmp_path, device, low, high):
    job = {**MEGATRON_NODE, "cluster.device": device}
    path = tmp_path / "unfitted.toml"
    base = load_device(device).profile
    path.write_text(f'basis = "no fit"\nbase = "{base}"\n[parameters]\n"site.gh200" = 1.0\n')
    assert low <= step_time(job) / step_time({**job, "cluster.profile": str(path)}) <= high


GH200_NODE = {**MEGATRON_NODE, "model.layers": 2, "cluster.device": "gh200"}
GH200_NODE |= {"parallelism.tensor": 1, "batch.micro": 1}
LONE_GH200 = {**GH200_NODE, "cluster.gpus_per_node": 1, "batch.global": 8}


@pytest.mark.parametrize(
    ("changes", "is_slowed"),
    [
        ({"cluster.gpus_per_node": 1}, False),
        ({"cluster.gpus_per_node": 2}, False),
        ({"cluster.gpus_per_node": 1, "cluster.nodes": 4}, False),
        ({"cluster.gpus": 1}, True),
        ({"synchronization.scheme": "local-sgd"}, True),
    ],
    ids=["one", "pair", "nodes of one", "one of four", "workers of one"],
)
def test_the_constant_of_gh200_applies_only_in_nodes_of_four(tmp_path, changes, is_slowed):
    path = tmp_path / "unfitted.toml"
    path.write_text('basis = "no fit"\nbase = "h100"\n[parameters]\n"site.gh200" = 1.0\n')
    job = GH200_NODE | changes
    ratio = step_time(job) / step_time({**job, "cluster.profile": str(path)})
    assert 1.1 < ratio <= 1.2 if is_slowed else ratio == pytest.approx(1)


@pytest.mark.parametrize("measured", [LONE_GH200, GH200_NODE], ids=["one", "four"])
def test_a_run_on_gh200_gives_its_kernels_speed_to_nodes_of_any_size(tmp_path, measured):
    result = predict(measured)
    path = tmp_path / "site.toml"
    calibrate([(result.plan, 1.1 * result.step_time_s)]).save(path)
    profile = {"cluster.profile": str(path)}
    assert step_time(measured | profile) == pytest.approx(1.1 * result.step_time_s, rel=0.02)
    in_node = GH200_NODE | {"cluster.gpus": 1, "batch.global": 8}
    assert step_time(in_node | profile) == pytest.approx(step_time(LONE_GH200 | profile))


def test_a_profile_that_was_fitted_with_the_constant_on_one_gh200_keeps_it(tmp_path):
    result = predict(GH200_NODE | {"cluster.gpus": 1, "batch.global": 8})
    path = tmp_path / "site.toml"
    calibrate([(result.plan, result.step_time_s)]).save(path)
    # Release 0.9 wrote neither parameter's share of the constant.
    text = re.sub(r'"site.gh200" = .*\n', "", path.read_text())
    path.write_text(re.sub(r'"site.compute" = 1.2.*', '"site.compute" = 1.0', text))
    time = step_time(LONE_GH200 | {"cluster.profile": str(path)})
    assert time == pytest.approx(result.step_time_s, rel=0.02)


def test_reports_call_the_constant_of_gh200_a_fit():
    text = predict(GH200_NODE).text(explain=True, sources=True)
    assert "slowed by a fit to GH200 runs" in " ".join(text.split())
    assert "site.gh200 = 1.20: further time of kernels on a node of four GH200" in text
    assert "GH200" not in predict({}).text(explain=True)


def test_step_times_set_at_most_eight_constants_and_each_within_measured_bounds():
    fitted = [parameter for parameter in slowdown_parameters().values() if parameter.spread]
    assert 0 < len(fitted) <= 8
    for parameter in fitted:
        low, high = parameter.bounds
        assert 0 < low <= parameter.value <= high < math.inf
