"""Problems: their gradients are those of their losses, and one worker learns them."""

import numpy as np
import pytest

from rehearsal.simulator.analyses.learning.problems.quadratic import Quadratic
from rehearsal.simulator.analyses.learning.problems.table import PROBLEMS
from rehearsal.simulator.cli.commands import cli


@pytest.mark.parametrize("name", PROBLEMS)
def test_a_gradient_is_the_slope_of_the_loss(name):
    problem, rng = PROBLEMS[name](3), np.random.default_rng(1)
    place = problem.start + 0.1 * rng.standard_normal(len(problem.start))
    direction = rng.standard_normal(len(place))
    slope = problem.gradient(place, np.arange(problem.samples)) @ direction
    ahead, behind = (problem.loss(place + step * direction) for step in (1e-5, -1e-5))
    assert (ahead - behind) / 2e-5 == pytest.approx(slope, rel=1e-4)


@pytest.mark.parametrize("name", PROBLEMS)
def test_synchronous_workers_reach_the_target(learnt, name):
    rate = 0.5 * PROBLEMS[name].rate
    curve = learnt("all-reduce", rate, problem=name, batches=500)
    assert curve.reaches(PROBLEMS[name].target)


def test_the_optimum_of_the_quadratic_is_known():
    problem = Quadratic(0)
    assert problem.loss(problem.optimum) == 0
    assert np.abs(problem.gradient(problem.optimum, np.arange(4096))).max() < 1e-12


def test_the_command_offers_all_problems():
    (option,) = (each for each in cli.commands["learn"].params if each.name == "problem")
    assert list(option.type.choices) == list(PROBLEMS)
