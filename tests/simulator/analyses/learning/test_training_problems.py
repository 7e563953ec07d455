"""The gradients, optima and convergence of the built-in training problems."""

import numpy as np
import pytest

from rehearsal.simulator.analyses.learning.problems.noisy_quadratic import Quadratic
from rehearsal.simulator.analyses.learning.problems.registry import PROBLEMS
from rehearsal.simulator.cli.commands import cli


@pytest.mark.parametrize("name", PROBLEMS)
def test_gradient_matches_finite_differences(name):
    problem, rng = PROBLEMS[name](3), np.random.default_rng(1)
    parameters = problem.start + 0.1 * rng.standard_normal(len(problem.start))
    direction = rng.standard_normal(len(parameters))
    slope = problem.gradient(parameters, np.arange(problem.samples)) @ direction
    loss_plus, loss_minus = (problem.loss(parameters + step * direction) for step in (1e-5, -1e-5))
    assert (loss_plus - loss_minus) / 2e-5 == pytest.approx(slope, rel=1e-4)


@pytest.mark.parametrize("name", PROBLEMS)
def test_all_reduce_training_reaches_each_problems_target_loss(train, name):
    rate = 0.5 * PROBLEMS[name].rate
    curve = train("all-reduce", rate, problem=name, batches=500)
    assert curve.reaches(PROBLEMS[name].target)


def test_quadratic_optimum_has_zero_loss_and_gradient():
    problem = Quadratic(0)
    assert problem.loss(problem.optimum) == 0
    assert np.abs(problem.gradient(problem.optimum, np.arange(4096))).max() < 1e-12


def test_learn_problem_option_lists_every_built_in_problem():
    (option,) = (param for param in cli.commands["learn"].params if param.name == "problem")
    assert list(option.type.choices) == list(PROBLEMS)
