"""`ModuleProblem` lets a torch module and its data be trained in convergence simulations."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import Plan, learn  # noqa: E402
from rehearsal.calibration.backend.models.problem import ModuleProblem  # noqa: E402
from tests.simulator.analyses.learning.conftest import PLAN  # noqa: E402


@pytest.fixture
def problem():
    """Two Gaussian clusters that a small MLP can separate."""
    generator = torch.Generator().manual_seed(0)
    targets = torch.arange(256) % 2
    inputs = torch.randn(256, 4, generator=generator) + 2.0 * targets[:, None]
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
    return ModuleProblem(module, inputs, targets, rate=0.5, target=0.2, name="clouds")


def test_module_gradient_matches_finite_differences(problem):
    direction = np.random.default_rng(1).standard_normal(len(problem.start))
    slope = problem.gradient(problem.start, np.arange(256)) @ direction
    loss_plus, loss_minus = (problem.loss(problem.start + h * direction) for h in (1e-2, -1e-2))
    assert (loss_plus - loss_minus) / 2e-2 == pytest.approx(slope, rel=1e-2)


def test_simulated_synchronous_and_async_training_of_a_module_reach_the_target_loss(problem):
    plans = [
        Plan.from_mapping({**PLAN, "synchronization": {"scheme": scheme}})
        for scheme in ("all-reduce", "asynchronous")
    ]
    result = learn(plans, problem=problem, rates=[0.5], batches=100)
    assert result.text().startswith("clouds: loss against simulated time, target 0.2")
    for outcome in result.plans:
        assert outcome.curve.reaches(0.2)
        assert outcome.curve.points[0].loss == problem.loss(problem.start)


def test_mismatched_inputs_and_targets_are_rejected(problem):
    with pytest.raises(ValueError, match="3 inputs and 2 targets"):
        ModuleProblem(torch.nn.Linear(1, 2), torch.ones(3, 1), torch.ones(2), target=1)
