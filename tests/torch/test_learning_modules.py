"""A torch module and its data as a problem that simulated workers learn."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import Plan, learn  # noqa: E402
from rehearsal.calibration.modules.problem import ModuleProblem  # noqa: E402
from tests.learning.conftest import PLAN  # noqa: E402


@pytest.fixture
def problem():
    """Two clouds of points, which a small network tells apart."""
    generator = torch.Generator().manual_seed(0)
    targets = torch.arange(256) % 2
    inputs = torch.randn(256, 4, generator=generator) + 2.0 * targets[:, None]
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
    return ModuleProblem(module, inputs, targets, rate=0.5, target=0.2, name="clouds")


def test_its_gradient_is_the_slope_of_its_loss(problem):
    direction = np.random.default_rng(1).standard_normal(len(problem.start))
    slope = problem.gradient(problem.start, np.arange(256)) @ direction
    ahead, behind = (problem.loss(problem.start + h * direction) for h in (1e-2, -1e-2))
    assert (ahead - behind) / 2e-2 == pytest.approx(slope, rel=1e-2)


def test_plans_learn_it(problem):
    plans = [
        Plan.from_mapping({**PLAN, "synchronization": {"scheme": scheme}})
        for scheme in ("all-reduce", "asynchronous")
    ]
    found = learn(plans, problem=problem, rates=[0.5], batches=100)
    assert found.text().startswith("clouds: loss against simulated time, target 0.2")
    for each in found.plans:
        assert each.curve.reaches(0.2)
        assert each.curve.points[0].loss == problem.loss(problem.start)


def test_each_sample_needs_a_target(problem):
    with pytest.raises(ValueError, match="3 inputs and 2 targets"):
        ModuleProblem(torch.nn.Linear(1, 2), torch.ones(3, 1), torch.ones(2), target=1)
