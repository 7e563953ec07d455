"""Refitting the convolution efficiencies reproduces the committed values."""

import tomllib

import pytest

from rehearsal.simulator.algorithms.convolutions.rates import ConvEfficiencies
from tools.fitting import convolutions, kernels


def test_convolution_fit_reproduces_the_committed_efficiencies(capsys):
    assert convolutions.main() == 0
    lines = capsys.readouterr().out.splitlines()
    printed = {line.split()[0]: line.split()[1:] for line in lines[1:6]}
    shared = tomllib.loads(convolutions.CONFIG_FILE.read_text("utf-8"))["shared"]
    assert set(printed) == set(shared) == set(ConvEfficiencies._fields)
    for name, (fitted, current) in printed.items():
        assert float(fitted) == pytest.approx(shared[name]["found"], rel=0.01)
        assert float(current) == pytest.approx(getattr(ConvEfficiencies(), name), abs=5e-4)
        assert float(current) == pytest.approx(float(fitted), rel=0.09)


def test_fit_to_one_measured_step_prints_no_leave_one_out_range(capsys):
    assert kernels.main(["pytorch-p40"]) == 0
    assert capsys.readouterr().out.startswith('memory_efficiency = "0.6592"\n')
