"""Hardware, software and site compose for any library and GPU."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.topologies.layers import default_values

DENSE = {
    "model": {"name": "llama3-8b", "layers": 2, "sequence_length": 8192},
    "batch": {"global": 16, "micro": 1},
    "training": {"library": "fsdp"},
    "cluster": {"device": "h100", "devices_per_node": 8},
}
MOE = {
    "model.name": "qwen3-30b-a3b",
    "model.sequence_length": 4096,
    "training.library": "megatron-bridge",
    "cluster.nodes": 2,
    "parallelism.expert": 16,
}


def predicted(changes):
    return simulate(Plan.from_mapping(DENSE, changes), engine="analytical")


def time(changes):
    return predicted(changes).step_time_s


def profile(tmp_path, text, base="h100"):
    path = tmp_path / "mine.toml"
    path.write_text(f'format = 1\nbasis = "a test"\nbase = "{base}"\n{text}', "utf-8")
    return {"cluster.profile": str(path)}


@pytest.mark.parametrize("library", ["fsdp", "nemo", "hf-fsdp", "llm-foundry"])
def test_newer_attention_kernels_are_faster_under_any_library(library):
    times = [
        time({"training.library": library, "training.attention_kernel": kernel})
        for kernel in ("flash-3", "flash-2", "flash-1")
    ]
    assert times == sorted(set(times))


def test_a_gpu_that_lacks_a_kernel_uses_its_fastest():
    a100 = {"cluster.device": "a100-sxm4-80gb"}
    result = predicted({**a100, "training.attention_kernel": "flash-3"})
    assert result.step_time_s == time({**a100, "training.attention_kernel": "flash-2"})
    assert "flash-2 attention" in text_report(result)


def test_old_profile_names_select_software():
    kernel = "training.attention_kernel"
    assert time({"cluster.profile": "h100-nemo-2025"}) == time({kernel: "cudnn"})
    assert time({"cluster.profile": "h100-nemo"}) > time({kernel: "cudnn"})
    assert time({"cluster.profile": "h100-nemo-2025", kernel: "sdpa"}) == time({})


def test_deepep_sends_a_token_once_to_each_node():
    deepep = predicted({**MOE, "training.moe_dispatcher": "deepep"})
    assert deepep.plan.parallelism.expert_neighbours == 8
    assert deepep.step_time_s == time({**MOE, "parallelism.expert_neighbours": 8})
    assert deepep.step_time_s < time({**MOE, "training.moe_dispatcher": "nccl"})
    assert "a balanced MoE router" in text_report(deepep)


def test_a_small_moe_step_is_launch_bound_unless_it_is_a_cuda_graph():
    small = {**MOE, "cluster.nodes": 1, "parallelism.expert": 8, "batch.global": 512}
    small |= {"model.layers": 8, "model.sequence_length": 128}
    assert predicted(small).interval_kind == "launch-bound"
    doubled = time({**small, "model.sequence_length": 256})
    assert doubled == pytest.approx(time(small), rel=0.02)
    assert time({**small, "training.cuda_graph": True}) < 0.7 * time(small)


def test_a_profile_overrides_parameters(tmp_path):
    slow = profile(tmp_path, '[parameters]\n"site.network" = 4\n')
    assert time(slow) == time({})
    assert time({**slow, "cluster.nodes": 2}) > time({"cluster.nodes": 2})
    assert predicted(slow).job.profile.parameters == {**default_values(), "site.network": 4}


@pytest.mark.parametrize("line", ['"site.netwrk" = 2', '"site.network" = 0'])
def test_a_wrong_parameter_is_refused(tmp_path, line):
    with pytest.raises(PlanError, match=r"site\.netw"):
        predicted(profile(tmp_path, f"[parameters]\n{line}\n"))


def test_no_layer_changes_what_a_profile_file_states(tmp_path):
    own = predicted(profile(tmp_path, '[constants]\nhost_forward = "90 us"\n'))
    assert own.job.profile.host_forward == pytest.approx(90e-6)
    assert own.job.profile.is_layered
    own = predicted(profile(tmp_path, "[constants]\nmatrix_efficiency = 0.5\n"))
    assert own.job.profile.matrix_efficiency == 0.5
    assert not own.job.profile.is_layered


def test_a_device_file_has_the_architecture_of_its_profile(tmp_path):
    path = tmp_path / "gpu.toml"
    path.write_text(
        'name = "mine"\nmemory = "80 GB"\nmemory_bandwidth = "3350 GB/s"\n'
        'num_units = 132\nfabric = "nvlink-4"\nprofile = "h100"\n'
        '[peak]\nfp32 = "67 TFLOP/s"\nbf16 = "989 TFLOP/s"\n',
        "utf-8",
    )
    assert time({"cluster.device": str(path)}) == pytest.approx(time({}), rel=0.01)


def test_xla_does_not_pad_eight_experts_to_every_shard():
    mixtral = {"model.name": "mixtral-8x7b", "training.library": "maxtext"}
    mixtral |= {"cluster.device": "tpu-v6e"}
    few, many = (
        time({**mixtral, "cluster.devices_per_node": n, "batch.global": 4 * n}) for n in (8, 256)
    )
    assert many < 1.1 * few


@pytest.mark.parametrize(
    ("regime", "changes"),
    [
        ("dense", {}),
        ("moe", {**MOE, "batch.micro": 4, "batch.global": 64}),
        ("long-context", {"model.sequence_length": 65536}),
        ("fine-tuning", {"model.adapter_rank": 16}),
        ("launch-bound", {"model.name": "gpt2", "model.sequence_length": 64, "model.layers": 12}),
        ("very-large", {"cluster.nodes": 128, "batch.global": 1024}),
        ("unmeasured-device", {"cluster.device": "mi300x"}),
    ],
)
def test_each_regime_has_its_interval(regime, changes):
    assert predicted(changes).interval_kind == regime
