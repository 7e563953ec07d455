"""Dense GEMMs within a step: vendors, the power limit, 32-bit formats and alignment."""

from dataclasses import replace

import pytest

from rehearsal.models.kernel_work import gemm_kernel
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.profile_fields import (
    microbenchmark_profile_fields,
    replace_profile_fields,
)
from rehearsal.simulator.profiles.kernel_rates.references import (
    has_cut_down_tensor_cores,
    load_kernel_rates,
    measured_vendor,
    reference_devices,
)
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.topologies.catalogue import device_names
from tools.fitting.microbenchmarks.gemm_tables import iter_table_problems
from tools.fitting.microbenchmarks.problem import fit_parameters

LARGE, NARROW, SMALL = (8192, 8192, 8192), (32768, 768, 3072), (1024, 1024, 1024)


def gemm_time(device, shape, precision="bf16", *, clock=1.0, batch=1):
    plan = resolve_plan(
        Plan.from_mapping(
            {
                "model": {"name": "gpt2"},
                "batch": {"global": 1, "micro": 1},
                "cluster": {"device": device, "gpus_per_node": 1},
                "training": {"precision": precision},
            }
        )
    )
    plan = plan.with_profile(build_plan_profile(plan, {"site.clock": clock}))
    rows, columns, inner = shape
    kernel = gemm_kernel(
        "",
        rows=rows,
        columns=columns,
        inner=inner,
        batch=batch,
        dtype_bytes=4 if precision.endswith("32") else 2,
        operand_bytes=1 if "fp8" in precision else None,
    )
    return build_cost_model(plan).kernel_time(kernel)


def test_no_gpu_inherits_rates_from_another_vendor():
    for device in map(load_device, device_names()):
        vendors = set(map(measured_vendor, reference_devices(device, load_kernel_rates())))
        assert vendors == {measured_vendor(device)} - {""}


def test_cut_down_tensor_cores_are_recognized():
    gpus = [device for device in map(load_device, device_names()) if measured_vendor(device)]
    cut_down = {device.name for device in gpus if has_cut_down_tensor_cores(device)}
    geforce = {name for name in device_names() if name.startswith(("rtx-3", "rtx-4", "rtx-5"))}
    assert cut_down == {*geforce, "a10g", "l20", "l40", "h20-sxm-96gb", "h20-sxm-141gb"}


@pytest.mark.parametrize("device", ["a10g", "l40"])
def test_unmeasured_gpu_does_not_inherit_geforce_overclocking(device):
    efficiency = 2 * 8192**3 / gemm_time(device, LARGE) / load_device(device).peak["bf16"]
    assert 0.75 < efficiency < 1


@pytest.mark.parametrize("device", ["h100", "b200", "mi300x", "mi355x"])
def test_clock_slows_large_gemms_but_not_small_ones(device):
    assert 1.12 < gemm_time(device, LARGE, clock=1.2) / gemm_time(device, LARGE) < 1.22
    assert gemm_time(device, SMALL, clock=1.2) == gemm_time(device, SMALL)


@pytest.mark.parametrize("device", ["rtx-5090", "h20-sxm-96gb", "a100"])
def test_clock_does_not_slow_gpus_below_their_power_limit(device):
    assert gemm_time(device, LARGE, clock=1.2) == gemm_time(device, LARGE)


def test_narrow_gemm_runs_faster_than_the_sustained_rate():
    h100 = load_device("h100")
    sustained = microbenchmark_profile_fields(h100)["sustained_efficiency"] * h100.peak["bf16"]
    assert 2 * 32768 * 768 * 3072 / gemm_time("h100", NARROW) > 1.05 * sustained


def test_tf32_beats_fp32_on_geforce_although_their_peaks_are_equal():
    # 85.7 and 53.4 TFLOP/s in zzc0721/torch-performance-test-data, issue 78.
    speedup = gemm_time("rtx-4090", LARGE, "fp32") / gemm_time("rtx-4090", LARGE, "tf32")
    assert speedup == pytest.approx(85.7 / 53.4, rel=0.1)


def test_mxfp8_on_mi355x_does_not_take_the_rate_of_software_scaling():
    fp8, mxfp8, block = (gemm_time("mi355x", LARGE, name) for name in ("fp8", "mxfp8", "fp8-block"))
    assert fp8 == mxfp8 < 0.8 * block


@pytest.mark.parametrize(("precision", "low", "high"), [("bf16", 2.0, 3.5), ("fp32", 0.95, 1.1)])
def test_unaligned_batched_gemm_is_slower_only_on_tensor_cores(precision, low, high):
    odd, even = (gemm_time("h100", (n, 64, n), precision, batch=96) for n in (3137, 3136))
    assert low < odd / even < high


def test_table_fit_recovers_a_known_rate(tmp_path):
    device, rate = load_device("mi350x"), 1100
    lines = ["source,device,direction,rows,columns,inner,tflops,note"]
    lines += [f"a@{n},mi350x,forward,{n},{n},{n},{rate}," for n in (8192, 12288, 16384)]
    lines += ["b,mi350x,backward,8192,8192,8192,9,", "c,mi350x,forward,64,64,64,9,limited to 9 W"]
    (tmp_path / "components").mkdir()
    (tmp_path / "components/gemm.csv").write_text("\n".join(lines))
    (problem,) = (each for each in iter_table_problems(tmp_path, set()) if each.device == "mi350x")
    assert problem.row_sources == ["a"] * 3
    fields = microbenchmark_profile_fields(device)
    profile = replace_profile_fields(load_profile(device.profile), fields)
    values = fit_parameters(
        problem.ranges,
        lambda values: (
            problem.predict_times(replace(profile, **values), {}) / problem.measured_times
        ),
    )
    assert values["sustained_efficiency"] == pytest.approx(rate / 2300, rel=0.03)
