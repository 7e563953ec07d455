"""The built-in training problems, by name."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rehearsal.simulator.analyses.learning.problems.digits_mlp import Digits
from rehearsal.simulator.analyses.learning.problems.logistic_regression import LogisticRegression
from rehearsal.simulator.analyses.learning.problems.matrix_completion import MatrixCompletion
from rehearsal.simulator.analyses.learning.problems.noisy_quadratic import Quadratic
from rehearsal.simulator.analyses.learning.problems.problem_protocol import Problem

PROBLEMS: Mapping[str, Callable[[int], Problem]] = {  # constructed from a seed
    Digits.name: Digits,
    Quadratic.name: Quadratic,
    LogisticRegression.name: LogisticRegression,
    MatrixCompletion.name: MatrixCompletion,
}
