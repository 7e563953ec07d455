"""Problems by name."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rehearsal.simulator.analyses.learning.problems.completion import Completion
from rehearsal.simulator.analyses.learning.problems.digits import Digits
from rehearsal.simulator.analyses.learning.problems.logistic import Logistic
from rehearsal.simulator.analyses.learning.problems.problem import Problem
from rehearsal.simulator.analyses.learning.problems.quadratic import Quadratic

PROBLEMS: Mapping[str, Callable[[int], Problem]] = {  # made from a seed
    Digits.name: Digits,
    Quadratic.name: Quadratic,
    Logistic.name: Logistic,
    Completion.name: Completion,
}
