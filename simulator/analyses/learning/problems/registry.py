"""The built-in training problems, by name."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rehearsal.simulator.analyses.learning.problems.completion import MatrixCompletion
from rehearsal.simulator.analyses.learning.problems.digits import Digits
from rehearsal.simulator.analyses.learning.problems.logistic import LogisticRegression
from rehearsal.simulator.analyses.learning.problems.problem import Problem
from rehearsal.simulator.analyses.learning.problems.quadratic import Quadratic

PROBLEMS: Mapping[str, Callable[[int], Problem]] = {  # constructed from a seed
    Digits.name: Digits,
    Quadratic.name: Quadratic,
    LogisticRegression.name: LogisticRegression,
    MatrixCompletion.name: MatrixCompletion,
}
