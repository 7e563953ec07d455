"""Kernel rates from microbenchmarks: reuse on similar GPUs, physical bounds, accuracy."""

import random
import statistics
from dataclasses import replace

import numpy as np
import pytest

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.kernel_work import ShardSpec, gemm_kernel
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.attention import attention_kernels
from rehearsal.simulator.profiles.kernel_rates.gemm import gemm_reference_device
from rehearsal.simulator.profiles.kernel_rates.profile_fields import (
    microbenchmark_profile_fields,
    replace_profile_fields,
)
from rehearsal.simulator.profiles.kernel_rates.references import load_kernel_rates
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.topologies.catalogue import device_names, get_link
from rehearsal.topologies.hardware import Cluster
from tools.fitting.microbenchmarks.__main__ import main
from tools.fitting.microbenchmarks.gemm import iter_gemm_problems
from tools.fitting.microbenchmarks.problem import fit_parameters
from tools.fitting.microbenchmarks.published import iter_published_problems
from tools.fitting.published_tables import read_csv_rows

GPUS = [name for name in device_names() if attention_kernels(load_device(name))]
GEFORCE = {"rtx-3090", "rtx-4090", "rtx-5090"}
NVLINK_GPUS = [name for name in GPUS if get_link(load_device(name).fabric).kind == "nvlink"]


def build_profile(name, precision="bf16", attention=""):
    gpu = load_device(name)
    return replace_profile_fields(
        load_profile(gpu.profile), microbenchmark_profile_fields(gpu, precision, attention)
    )


def build_device_rates(name, precision="bf16", peak="bf16", attention=""):
    peaks, profile = load_device(name).peak, build_profile(name, precision, attention)
    return DeviceRates(load_device(name), profile, peaks["bf16"], peaks[peak])


def attention_time(name, kernel, seq_len):
    operator, shard = FlashAttention("", 32, seq_len, 128, is_causal=True), ShardSpec(1.0)
    kernels = operator.forward(shard) + operator.backward_input(shard)
    return sum(
        analytical_kernel_time(kernel_work, build_device_rates(name, attention=kernel))
        for kernel_work in kernels
    )


def collective_time(name, pattern, size, num_ranks):
    gpu = load_device(name)
    fabric = get_link(gpu.fabric)
    cluster = Cluster(
        device=gpu,
        num_nodes=1,
        gpus_per_node=num_ranks,
        fabric=fabric,
        network=fabric,
        nics_per_node=1,
    )
    dims = ParallelDims(tensor=1, data=num_ranks, pipeline=1)
    cost_model = CostModel(cluster, build_profile(name), gpu.peak["bf16"], dims, "auto")
    return cost_model.message_time(Message("", pattern, "data", size))


def test_every_group_of_kernel_coefficients_has_a_citation():
    sections = [section for file in load_kernel_rates().values() for section in file.values()]
    assert sections
    assert all(section["source"] for section in sections)


def test_gpus_without_microbenchmarks_keep_their_calibration_profile():
    for name in set(device_names()) - set(GPUS):
        assert build_profile(name) == load_profile(load_device(name).profile)


@pytest.mark.parametrize(
    ("name", "reference"),
    [
        ("h100-sxm5-80gb", "h100-sxm5-80gb"),
        ("h200-sxm-141gb", "h100-sxm5-80gb"),
        ("h800-sxm5-80gb", "h100-sxm5-80gb"),
        ("a800-sxm4-80gb", "a100-sxm4-80gb"),
        ("rtx-a6000", "a40"),
        ("a10g", "rtx-3090"),  # the A40's chip, but with half the rate per SM
        ("mi350x", "mi355x"),
        ("mi250x", "mi250x-gcd"),
        ("v100-sxm2-16gb", ""),
    ],
)
def test_device_inherits_rates_from_most_similar_measured_device(name, reference):
    assert gemm_reference_device(load_device(name)) == reference


def test_custom_device_inherits_rates_scaled_by_power_limit():
    h100 = load_device("h100-sxm5-80gb")
    custom = replace(h100, name="mine", num_units=0)
    assert microbenchmark_profile_fields(
        replace(custom, num_units=132)
    ) == microbenchmark_profile_fields(h100)
    capped = microbenchmark_profile_fields(replace(custom, power=h100.power / 8))
    for field_name in ("sustained_efficiency", "attention_sustained"):
        assert capped[field_name] == pytest.approx(
            microbenchmark_profile_fields(h100)[field_name] / 2
        )


@pytest.mark.parametrize("name", GPUS)
def test_gemms_never_beat_peak_and_take_longer_with_more_tokens(name):
    rng = random.Random(0)
    overclock = 1.17 if name in GEFORCE else 1.0  # an RTX 5090 boosts far above its data sheet
    formats = {"bf16": "bf16", "fp8": "fp8", "mxfp8": "fp8", "nvfp4": "fp4"}
    for precision, peak in formats.items():
        if peak not in load_device(name).peak:
            continue
        rates = build_device_rates(name, precision, peak)
        for kind, batch in (("matrix", 1), ("grouped", 16)):
            columns, inner = (128 * rng.randint(1, 200) for _ in range(2))
            kernel_work = gemm_kernel(
                "",
                rows=np.arange(64.0, 300_000, 1000),
                columns=columns,
                inner=inner,
                batch=batch,
                dtype_bytes=2,
                operand_bytes=None if precision == "bf16" else 1,
            )
            times = analytical_kernel_time(replace(kernel_work, kind=kind), rates)
            assert all(np.diff(times) >= 0)
            assert all(times > kernel_work.flop / (overclock * rates.low_precision_peak_flops))


@pytest.mark.parametrize("name", GPUS)
def test_attention_never_beats_peak_and_takes_longer_with_more_tokens(name):
    seq_lens = 2 ** np.arange(7, 21)
    min_flop = 3.5 * 2 * 32 * 128 * seq_lens**2
    for kernel in attention_kernels(load_device(name)):
        times = [attention_time(name, kernel, int(seq_len)) for seq_len in seq_lens]
        assert times == sorted(times)
        assert all(times > min_flop / load_device(name).peak["bf16"])


@pytest.mark.parametrize("name", NVLINK_GPUS)
@pytest.mark.parametrize("pattern", ["all-gather", "reduce-scatter", "all-to-all"])
def test_collectives_never_beat_link_bandwidth_and_grow_with_size(name, pattern):
    sizes = 2.0 ** np.arange(10, 34)
    for num_ranks in (2, 8):
        times = [collective_time(name, pattern, size, num_ranks) for size in sizes]
        assert all(np.diff(times) > 0)
        bytes_sent = sizes * (num_ranks - 1) / num_ranks
        assert all(times > bytes_sent / get_link(load_device(name).fabric).bandwidth)


def test_all_reduce_time_matches_held_out_nccl_tests():
    errors = {}
    for row in read_csv_rows(PUBLISHED_DIR / "nccl-tests.csv"):
        size = float(row["size"].split()[0])
        is_comparable = row["nodes"] == "1" and not row["algorithm"] and size >= 2**20
        if is_comparable and row["device"] in NVLINK_GPUS:
            num_ranks = int(row["gpus_per_node"])
            time = collective_time(row["device"], "all-reduce", size, num_ranks)
            error = abs(time / (float(row["time_us"]) * 1e-6) - 1)
            errors.setdefault(row["device"], []).append(error)
    assert len(errors) >= 4
    assert max(map(statistics.median, errors.values())) < 0.10


def test_inherited_gemm_rates_match_published_a100_pcie_timings():
    (benchmark,) = iter_published_problems("kernels-a100-pcie.csv", "product", "a100-pcie-80gb")
    errors = (
        benchmark.predict_times(build_profile(benchmark.device), {}) / benchmark.measured_times - 1
    )
    assert np.median(abs(errors)) < 0.07


def test_gemm_fit_recovers_known_flop_rate_despite_outliers(tmp_path):
    rng, rate = random.Random(0), 600e12
    lines = ["device,format,rows,columns,inner,vllm_us"]
    for index in range(60):
        m, n, k = (1024 * rng.randint(16, 48) for _ in range(3))
        time = 2 * m * n * k / rate * (3 if index % 10 == 0 else 1)
        lines.append(f"h100-sxm5-80gb,bf16,{m},{n},{k},{time * 1e6}")
    (tmp_path / "kernels").mkdir()
    (tmp_path / "kernels/products.csv").write_text("\n".join(lines))
    (tmp_path / "kernels/block-forward.csv").write_text("device\n")
    (problem,) = iter_gemm_problems(tmp_path)

    def predicted_over_measured(values):
        profile = replace(load_profile("generic"), **values)
        return problem.predict_times(profile, {}) / problem.measured_times

    values = fit_parameters(
        problem.ranges, lambda values: predicted_over_measured(values)[~problem.is_held_out]
    )
    assert np.median(predicted_over_measured(values)[problem.is_held_out]) == pytest.approx(
        1, abs=0.02
    )


def test_fit_rejects_directory_without_benchmark_csv_files(tmp_path, capsys):
    assert main([str(tmp_path)]) == 2
    assert "lacks kernels/nccl-one-node.csv" in capsys.readouterr().err
