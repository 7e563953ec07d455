"""Chips that a board gives one layer after the other, beside what was published."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.prediction.step.job import prepare


def forward(model, device, precision):
    """Return time and FLOP of each layer's forward pass of one sample."""
    content = {
        "model": {"name": model},
        "batch": {"global": 1, "micro": 1},
        "training": {"precision": precision, "optimizer": "sgd"},
        "cluster": {"device": device, "nodes": 1},
    }
    job = prepare(Plan.from_mapping(content))
    runs = [run for stage in job.stages for run in stage.stage.runs()]
    passes = [each.forward for stage in job.stages for each, _ in stage.passes]
    return {
        layer.name: (job.pricer.items(works, "forward").busy, sum(w.flop for w in works))
        for works, (layer, _) in zip(passes, runs, strict=True)
    }


def test_an_fpga_convolves_at_the_published_rate():
    """61.62 GFLOP/s in AlexNet's convolutions: Zhang et al., FPGA 2015, abstract."""
    layers = forward("alexnet", "fpga-vc707", "fp32")
    times, flop = zip(*(layers[f"conv{n}"] for n in range(1, 6)), strict=True)
    assert sum(flop) / sum(times) == pytest.approx(61.62e9, rel=0.05)


def test_anna_reads_a_character_in_a_millisecond():
    """Over 130,000 connections in 1 ms: Boser et al., 1991, abstract."""
    times, flop = zip(*forward("lenet-5", "anna", "fixed8").values(), strict=True)
    assert sum(flop) / 2 / sum(times) == pytest.approx(130_000 / 1e-3, rel=0.2)
