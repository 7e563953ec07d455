"""A profile of a simulated GPU's own kernel times predicts that GPU, whatever the software."""

import random

import pytest

torch = pytest.importorskip("torch")

from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils._pytree import tree_leaves  # noqa: E402

from rehearsal import PlanError, calibrate, simulate  # noqa: E402
from rehearsal.calibration.machine import host_overheads  # noqa: E402
from rehearsal.calibration.machine.benchmark_grids import GRIDS  # noqa: E402
from rehearsal.calibration.machine.kernel_sweep import (  # noqa: E402
    iter_optimizer_calls,
    model_from_config,
)
from rehearsal.calibration.machine.profile_writer import format_machine_profile  # noqa: E402
from tests.twins.jobs import load  # noqa: E402
from tests.twins.machine import benchmark_machine, save_machine  # noqa: E402
from tests.twins.sites import Site  # noqa: E402

LLAMA = {"model.name": "llama3-8b", "model.layers": 4}
JOBS = {
    "dense": LLAMA | {"training.library": "megatron-bridge", "parallelism.tensor": 2},
    "eager": LLAMA | {"training.library": "fsdp"},
    "transformers": LLAMA | {"training.library": "hf-fsdp"},
    "compiled": LLAMA | {"training.library": "torchtitan-compiled"},
    "FP8": LLAMA | {"training.library": "nemo", "training.precision": "fp8"},
    "MoE": {"model.name": "mixtral-8x7b", "model.layers": 2, "parallelism.expert": 8}
    | {"training.library": "megatron-bridge"},
}
SITES = [Site("none", 1.0), Site("gemm", 1.4), Site("attention", 1.6), Site("elementwise", 1.5)]


def make_plan(job, device, length=2048):
    keys = {"batch.global": 16, "batch.micro": 1, "model.sequence_length": length}
    return load(job | keys | {"cluster.device": str(device), "cluster.gpus_per_node": 8})


@pytest.fixture(scope="module")
def h100():
    return benchmark_machine(SITES[0], "h100", random.Random(0))


@pytest.mark.parametrize("site", SITES, ids=lambda site: site.cause)
def test_round_trip_is_within_5_percent_from_2k_to_32k_tokens(site, h100, tmp_path):
    machine = h100 if site.cause == "none" else benchmark_machine(site, "h100", random.Random(0))
    path = save_machine(machine, tmp_path)
    errors = {
        (name, length): simulate(make_plan(job, path, length)).step_time_s
        / site.run(make_plan(job, "h100", length)).step_time_s
        - 1
        for name, job in JOBS.items()
        for length in (2048, 8192, 32768)
    }
    assert errors == pytest.approx(dict.fromkeys(errors, 0.0), abs=0.05)


def test_every_gpu_grid_times_attention_at_32k_tokens():
    assert all(max(GRIDS[name].attention)[0] == 32768 for name in ("gpu", "quick-gpu"))


def test_gpu_outside_the_catalogue_round_trips_eager_plans(h100, tmp_path):
    path = save_machine(h100._replace(catalogue_device=""), tmp_path)
    job = JOBS["eager"] | {"parallelism.recompute": "none"}  # its default depends on the GPU
    job |= {"training.attention_kernel": "flash-2"}  # the one that this machine has timed
    for length in (2048, 32768):
        measured, built_in = (make_plan(job, gpu, length) for gpu in (path, "h100"))
        # Such a profile has no site layer, so it lacks the losses of a whole step.
        alone = Site("none", 1.0).build_benchmark_cost_model(built_in).profile
        expected = simulate(built_in, profile=alone).step_time_s
        assert simulate(measured).step_time_s == pytest.approx(expected, rel=0.08)


def test_catalogue_gpu_keeps_its_data_sheet_and_calibrates_on_runs(h100, tmp_path):
    plan = make_plan(JOBS["FP8"], save_machine(h100, tmp_path))
    result, built_in = simulate(plan), simulate(make_plan(JOBS["FP8"], "h100"))
    assert result.cluster.device.peak == pytest.approx(built_in.cluster.device.peak)
    assert result.cluster.device.power == built_in.cluster.device.power
    calibrate([(plan, result.step_time_s)]).save(tmp_path / "site.toml")
    calibrated = simulate(plan.replace({"cluster.profile": str(tmp_path / "site.toml")}))
    assert calibrated.step_time_s == pytest.approx(result.step_time_s, rel=0.01)


def test_host_probes_recover_a_slow_host_and_charge_dtensor_only_to_eager_plans(h100, tmp_path):
    def format_profile(constants):
        return format_machine_profile(h100._replace(overhead_constants=constants))

    truth = {"host_forward": 60e-6, "host_backward": 60e-6, "host_message": 90e-6}
    truth |= {"host_collective": 3e-3, "host_sharded": 1e-3}
    probes = [
        probe._replace(overrides={**probe.overrides, "training.precision": "bf16"})
        for probe in host_overheads.PROBES
    ]
    times = [host_overheads.predict_probe_time(probe, format_profile(truth)) for probe in probes]
    fitted = host_overheads.fit_host_times(times, {}, format_profile, probes)
    assert fitted == pytest.approx(truth, rel=0.1)
    path = save_machine(h100._replace(overhead_constants=truth), tmp_path)
    eager, dense, built_in = (
        simulate(make_plan(JOBS[name], device)).job.profile
        for name, device in (("eager", path), ("dense", path), ("dense", "h100"))
    )
    assert eager.host_collective == pytest.approx(3e-3)
    assert not any(name.startswith(("dtensor", "fsdp")) for _, name in eager.host_calls)
    assert dense.host_calls == built_in.host_calls
    assert (dense.host_collective, dense.host_sharded) == (
        built_in.host_collective,
        built_in.host_sharded,
    )
    assert dense.host_forward > 2 * built_in.host_forward


def test_slowdowns_that_do_not_match_their_points_are_an_error(h100, tmp_path):
    path = save_machine(h100, tmp_path)
    head, title, tail = path.read_text().partition("[kernels.bf16.slowdowns]")
    path.write_text(head + title + tail.replace("= [", "= [1.0, ", 1))
    with pytest.raises(PlanError, match="needs one value for each of its points"):
        simulate(make_plan(JOBS["dense"], path))


class TrafficCounter(TorchDispatchMode):
    """Counts the bytes that operators read and write."""

    num_bytes = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        if name == "_fused_adam_":  # reads weights, gradients and moments; writes all but gradients
            tensors = [args[:4], args[0], args[2:4]]
        else:
            tensors = [args[1:] if name == "copy_" else args, result]
        if not func.is_view:
            self.num_bytes += sum(t.nbytes for t in tree_leaves(tensors) if torch.is_tensor(t))
        return result


@pytest.mark.parametrize("dtype_name", ["fp32", "bf16", "fp16"])
def test_adam_step_of_real_runs_moves_the_predicted_bytes(dtype_name):
    model = model_from_config({"family": "mlp", "widths": [256, 256, 16]})
    *_, call = iter_optimizer_calls(model, dtype_name, "cpu")
    call()  # allocates the moments
    with TrafficCounter() as counter:
        call()
    assert counter.num_bytes == pytest.approx(call.kernels[0].bytes_accessed, rel=0.01)
