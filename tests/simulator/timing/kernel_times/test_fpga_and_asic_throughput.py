"""Accelerators that run one layer at a time match their published throughput."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job


def forward_time_and_flop(model, device, precision):
    """Return the time and FLOP of each layer's forward pass for one sample."""
    content = {
        "model": {"name": model},
        "batch": {"global": 1, "micro": 1},
        "training": {"precision": precision, "optimizer": "sgd"},
        "cluster": {"device": device, "nodes": 1},
    }
    job = build_job(freeze_plan(Plan.from_mapping(content)))
    layer_runs = [layer_run for stage in job.stages for layer_run in stage.stage.layer_runs()]
    forward_passes = [
        layer_pass.forward for stage in job.stages for layer_pass, _ in stage.layer_passes
    ]
    return {
        layer.name: (
            job.cost_model.items_timing(kernels, "forward").device_time,
            sum(kernel.flop for kernel in kernels),
        )
        for kernels, (layer, _) in zip(forward_passes, layer_runs, strict=True)
    }


def test_fpga_convolutions_match_the_published_throughput():
    """61.62 GFLOP/s in AlexNet's convolutions: Zhang et al., FPGA 2015, abstract."""
    layers = forward_time_and_flop("alexnet", "fpga-vc707", "fp32")
    times, flop = zip(*(layers[f"conv{n}"] for n in range(1, 6)), strict=True)
    assert sum(flop) / sum(times) == pytest.approx(61.62e9, rel=0.05)


def test_anna_asic_matches_its_published_multiply_adds_per_second():
    """Over 130,000 connections in 1 ms: Boser et al., 1991, abstract."""
    times, flop = zip(*forward_time_and_flop("lenet-5", "anna", "fixed8").values(), strict=True)
    assert sum(flop) / 2 / sum(times) == pytest.approx(130_000 / 1e-3, rel=0.2)
