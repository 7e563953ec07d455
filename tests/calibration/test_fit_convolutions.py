"""Constants that devices share: the fit finds what its file says, near those in use."""

import tomllib

import pytest

from rehearsal.calibration.fitting import convolutions, kernels
from rehearsal.simulator.cost_models.convolutions.rates import Shared


def test_the_fit_finds_what_its_file_says(capsys):
    assert convolutions.main() == 0
    lines = capsys.readouterr().out.splitlines()
    printed = {line.split()[0]: line.split()[1:] for line in lines[1:6]}
    shared = tomllib.loads(convolutions.FILE.read_text("utf-8"))["shared"]
    assert set(printed) == set(shared) == set(Shared._fields)
    for name, (found, used) in printed.items():
        assert float(found) == pytest.approx(shared[name]["found"], rel=0.01)
        assert float(used) == pytest.approx(getattr(Shared(), name), abs=5e-4)
        assert float(used) == pytest.approx(float(found), rel=0.09)


def test_a_single_row_gives_a_constant_without_a_range(capsys):
    assert kernels.main(["pytorch-p40"]) == 0
    assert capsys.readouterr().out.startswith('memory_efficiency = "0.6592"\n')
