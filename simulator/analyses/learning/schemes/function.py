"""Train with a scheme that is a user's function, by executing it with NumPy arrays.

Its values do not depend on timing, so the simulated run only says when each round is over.
"""

from __future__ import annotations

from collections import Counter
from typing import ClassVar

from rehearsal.simulator.analyses.learning.training_task import (
    ModelReplica,
    TrainingTask,
    average_parameters,
)
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.simulator.prediction.workers.scheme_recording import record_scheme
from rehearsal.simulator.primitives.scheme_functions.execution import Execution
from rehearsal.simulator.primitives.scheme_functions.requests import Batch
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class _FunctionReplica(ModelReplica):
    """A model replica with the interface that a scheme function needs."""

    @property
    def lr(self) -> float:
        """The learning rate."""
        return self._task.lr

    def read(self) -> FloatArray:
        """Return the parameters, which no step changes in place."""
        return self.parameters

    def write(self, data: FloatArray) -> None:
        """Set the parameters."""
        self.parameters = data

    def compute_gradient(self) -> FloatArray:
        """Return the gradient of the next batch."""
        samples = self._task.sampler.sample(self._worker, self.num_steps)
        self.num_steps += 1
        return self._task.problem.gradient(self.parameters, samples)


class FunctionTraining:
    """The update rule of a scheme function.

    Fields:
        models: Each worker's model, after the last round that all workers have ended.
    """

    passive_events: ClassVar[frozenset[ParameterEventKind]] = frozenset({"mix"})

    def __init__(self, task: TrainingTask) -> None:
        """Start all replicas from the same parameters."""
        program = record_scheme(task.context.plan, task.context.seed).program
        self.models = [_FunctionReplica(task, worker) for worker in task.workers]
        self.num_updates = self._num_rounds = 0
        self._execution = Execution(program, self.models, self._compute)
        self._num_ended: Counter[int] = Counter()  # workers, by round

    @property
    def shared_parameters(self) -> FloatArray:
        """The mean of all replicas."""
        return average_parameters(self.models)

    def prefetch(self, worker: int, end_step: int) -> None:
        """Ignore the hint, since only the function knows its next parameters."""

    def handle_event(self, event: ParameterEvent) -> None:
        """Execute the rounds up to the event's, if its worker is the last to end that round."""
        self._num_ended[event.target] += 1
        if self._num_ended[event.target] == len(self.models):
            for _ in range(self._num_rounds, event.target + 1):
                self._execution.run_round()
            self._num_rounds = event.target + 1
            self.num_updates += 1

    def _compute(self, rank: int, batch: Batch) -> None:
        model = self.models[rank]
        request = batch.compute
        if request and request.kind == "gradient":
            request.data = model.compute_gradient()
        elif request:
            model.advance(model.num_steps + request.steps)
