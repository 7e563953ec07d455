"""Rates fitted on microbenchmarks: inheritance, physical bounds, independent tables."""

import random
import statistics
from dataclasses import replace

import numpy as np
import pytest

from rehearsal.calibration.fitting.kernels import PUBLISHED
from rehearsal.calibration.fitting.microbenchmarks.__main__ import main
from rehearsal.calibration.fitting.microbenchmarks.kernels import gemms
from rehearsal.calibration.fitting.microbenchmarks.problem import fit, read_rows
from rehearsal.calibration.fitting.microbenchmarks.training_kernels import training_kernels
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.work import Share, matrix_work
from rehearsal.simulator.pricing.kernels import Achieved, formula_time
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Message
from rehearsal.topologies.catalogue import device, device_names, link
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.kernel_rates import (
    attention_kernels,
    fitted_rates,
    hardware_fields,
    hardware_profile,
    measured_on,
)
from rehearsal.topologies.profile_file import load_profile

GPUS = [name for name in device_names() if attention_kernels(device(name))]
NVLINK = [name for name in GPUS if link(device(name).fabric).kind == "nvlink"]


def profile_of(name, precision="bf16", attention=""):
    board = device(name)
    return hardware_profile(load_profile(board.profile), board, precision, attention)


def achieved(name, precision="bf16", peak="bf16", attention=""):
    peaks, profile = device(name).peak, profile_of(name, precision, attention)
    return Achieved(device(name), profile, peaks["bf16"], peaks[peak])


def attention_time(name, kernel, tokens):
    operator, share = FlashAttention("", 32, tokens, 128, is_causal=True), Share(1.0)
    works = operator.forward(share) + operator.backward_input(share)
    return sum(formula_time(work, achieved(name, attention=kernel)) for work in works)


def collective_time(name, pattern, size, ranks):
    board = device(name)
    fabric = link(board.fabric)
    cluster = Cluster(
        device=board,
        num_nodes=1,
        devices_per_node=ranks,
        fabric=fabric,
        network=fabric,
        adapters_per_node=1,
    )
    degrees = Degrees(tensor=1, data=ranks, pipeline=1)
    pricer = Pricer(cluster, profile_of(name), board.peak["bf16"], degrees, "auto")
    return pricer.message_time(Message("", pattern, "data", size))


def test_every_section_names_its_source():
    sections = [each for file in fitted_rates().values() for each in file.values()]
    assert sections
    assert all(section["source"] for section in sections)


def test_unmeasured_architectures_keep_their_profile():
    for name in set(device_names()) - set(GPUS):
        assert profile_of(name) == load_profile(device(name).profile)


@pytest.mark.parametrize(
    ("name", "donor"),
    [
        ("h200-sxm-141gb", "h200-sxm-141gb"),
        ("h800-sxm5-80gb", "h100-sxm5-80gb"),
        ("a800-sxm4-80gb", "a100-sxm4-80gb"),
        ("rtx-a6000", "a40"),
        ("h20-sxm-96gb", "a40"),  # Hopper, but with a quarter of the rate per SM
        ("mi300x", ""),
    ],
)
def test_a_device_inherits_from_the_most_similar_measured_one(name, donor):
    assert measured_on(device(name)) == donor


def test_a_users_device_inherits_and_a_lower_power_limit_slows_it():
    h100 = device("h100-sxm5-80gb")
    own = replace(h100, name="mine", num_units=0)
    assert hardware_fields(replace(own, num_units=132)) == hardware_fields(h100)
    capped = hardware_fields(replace(own, power=h100.power / 8))
    for key in ("sustained_efficiency", "attention_sustained"):
        assert capped[key] == pytest.approx(hardware_fields(h100)[key] / 2)


@pytest.mark.parametrize("name", GPUS)
def test_gemms_never_beat_peak_and_take_longer_with_more_tokens(name):
    draw = random.Random(0)
    formats = {"bf16": "bf16", "fp8": "fp8", "mxfp8": "fp8", "nvfp4": "fp4"}
    for precision, peak in formats.items():
        if peak not in device(name).peak:
            continue
        rates = achieved(name, precision, peak)
        for kind, batch in (("matrix", 1), ("grouped", 16)):
            columns, inner = (128 * draw.randint(1, 200) for _ in range(2))
            work = matrix_work(
                "",
                rows=np.arange(64.0, 300_000, 1000),
                columns=columns,
                inner=inner,
                batch=batch,
                element=2,
                operand=None if precision == "bf16" else 1,
            )
            times = formula_time(replace(work, kind=kind), rates)
            assert all(np.diff(times) >= 0)
            assert all(times > work.flop / rates.narrow_peak)


@pytest.mark.parametrize("name", GPUS)
def test_attention_never_beats_peak_and_takes_longer_with_more_tokens(name):
    tokens = 2 ** np.arange(7, 21)
    needed = 3.5 * 2 * 32 * 128 * tokens**2
    for kernel in attention_kernels(device(name)):
        times = [attention_time(name, kernel, int(each)) for each in tokens]
        assert times == sorted(times)
        assert all(times > needed / device(name).peak["bf16"])


def test_the_attention_kernel_matters_where_the_gpu_has_it():
    def time(name, kernel):
        return attention_time(name, kernel, 8192)

    # 1.5 to 2.0 times in arXiv:2407.08608, abstract.
    assert 1.5 < time("h100", "flash-2") / time("h100", "flash-3") < 2.0
    assert time("h100", "sdpa") == time("h100", "flash-2") < time("h100", "flash-1")
    assert time("a800-sxm4-80gb", "flash-3") == time("a800-sxm4-80gb", "flash-2")
    assert time("b200-sxm-180gb", "flash-2") > 2 * time("b200-sxm-180gb", "cudnn")


@pytest.mark.parametrize("name", NVLINK)
@pytest.mark.parametrize("pattern", ["all-gather", "reduce-scatter", "all-to-all"])
def test_collectives_never_beat_the_link_and_grow_with_size(name, pattern):
    sizes = 2.0 ** np.arange(10, 34)
    for ranks in (2, 8):
        times = [collective_time(name, pattern, size, ranks) for size in sizes]
        assert all(np.diff(times) > 0)
        sent = sizes * (ranks - 1) / ranks
        assert all(times > sent / link(device(name).fabric).bandwidth)


def test_published_all_reduces_that_were_not_fitted_on():
    errors = {}
    for row in read_rows(PUBLISHED / "nccl-tests.csv"):
        size = float(row["size"].split()[0])
        is_plain = row["nodes"] == "1" and not row["algorithm"] and size >= 2**20
        if is_plain and row["device"] in NVLINK:
            ranks = int(row["devices_per_node"])
            time = collective_time(row["device"], "all-reduce", size, ranks)
            error = abs(time / (float(row["time_us"]) * 1e-6) - 1)
            errors.setdefault(row["device"], []).append(error)
    assert len(errors) >= 4
    assert max(map(statistics.median, errors.values())) < 0.10


def test_published_training_gemms_of_a_device_that_only_inherits():
    label = "kernels-a100-pcie.csv product"
    (table,) = (each for each in training_kernels() if each.label == label)
    errors = table.times(profile_of(table.device), {}) / table.measured - 1
    assert np.median(abs(errors)) < 0.07


def test_the_fit_recovers_a_known_rate_despite_outliers(tmp_path):
    draw, rate = random.Random(0), 600e12
    lines = ["device,format,rows,columns,inner,vllm_us"]
    for index in range(60):
        m, n, k = (1024 * draw.randint(16, 48) for _ in range(3))
        time = 2 * m * n * k / rate * (3 if index % 10 == 0 else 1)
        lines.append(f"h100-sxm5-80gb,bf16,{m},{n},{k},{time * 1e6}")
    (tmp_path / "products.csv").write_text("\n".join(lines))
    (tmp_path / "block-forward.csv").write_text("device\n")
    (problem,) = gemms(tmp_path)

    def ratios(values):
        profile = replace(load_profile("generic"), **values)
        return problem.times(profile, {}) / problem.measured

    values = fit(problem.ranges, lambda values: ratios(values)[~problem.is_held_out])
    assert np.median(ratios(values)[problem.is_held_out]) == pytest.approx(1, abs=0.02)


def test_a_folder_without_the_tables_is_refused(tmp_path, capsys):
    assert main([str(tmp_path)]) == 2
    assert "lacks products.csv" in capsys.readouterr().err
