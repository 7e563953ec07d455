"""A layer of long short-term memory over a sequence.

The product with the inputs is one for all steps. The product with the state of the step
before cannot be: every step is a small product and a kernel over its gates, one after
the other, and the backward pass the same in reverse.

In a stack, a layer's step waits for the same step below and for its own step before.
cuDNN runs all steps that are ready at once: of L layers, L steps take the time of one.

Programs without a fused cell multiply inputs and state of every step together, and
have a kernel for each operation on the gates.

Limits: cuDNN's persistent kernels, which keep weights on the device's units, are not
modelled.

Source: Appleyard et al., arXiv:1604.01946, section 3 (from memory); FLOP equal those of
    torch.nn.LSTM, which the tests hold. The kernels of a cell that is not fused:
    TensorFlow 1, `BasicLSTMCell.call`, and the gradients of its operations (from
    memory).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from rehearsal.models.operators.operator import Split
from rehearsal.models.work import Share, Work, matrix_work, memory_work

# Elements a unit and step. Forward reads the four sums of the inputs, the four of the
# states and a cell, and writes four gates, cell and output.
_FORWARD_ELEMENTS = 15
# Backward reads four gates, two cells, two gradients of the output and one of the cell,
# and writes four gradients of the gates and one of the cell.
_BACKWARD_ELEMENTS = 14
# The same where each operation has a kernel, and how many these are.
_FORWARD_APART, _FORWARD_KERNELS = 44, 13
_BACKWARD_APART, _BACKWARD_KERNELS = 52, 16
_GATES = 4
_DIRECTION = {"F": "forward", "I": "input", "W": "weight"}
# Gates, cell and output are kept, beside the input.
_KEPT_ELEMENTS = 6


@dataclass(frozen=True, slots=True)
class Lstm:
    """Long short-term memory over the steps of a sequence.

    Fields:
        steps: of the sequence [1].
        inner: features of the input of a step [1].
        hidden: h, units [1].
        needs_input_gradient: False where the input is the sample itself [bool].
        beside: layers of the stack whose steps run at once [1].
        is_fused: whether one kernel does all that a step has between products [bool].
    """

    name: str
    steps: int
    inner: int
    hidden: int
    needs_input_gradient: bool = True
    beside: int = 1
    is_fused: bool = True

    split = Split.NONE
    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Weights of inputs and states, a bias for each: 4 h (inner + h + 2) [1]."""
        return _GATES * self.hidden * (self.inner + self.hidden + 2)

    def _product(
        self, name: str, share: Share, dims: tuple[float, float, float], beside: int = 1
    ) -> Work:
        rows, columns, inner = dims
        return matrix_work(
            f"{self.name} {name}",
            rows=rows,
            columns=columns,
            inner=inner,
            batch=beside,
            element=share.element,
            function=f"product {_DIRECTION[name[-1]]}",
        )

    def _gates(self, name: str, share: Share, beside: int) -> Work:
        is_forward = name.endswith("F")
        elements, launches = _FORWARD_ELEMENTS if is_forward else _BACKWARD_ELEMENTS, 1
        if not self.is_fused:
            elements = _FORWARD_APART if is_forward else _BACKWARD_APART
            launches = _FORWARD_KERNELS if is_forward else _BACKWARD_KERNELS
        return memory_work(
            f"{self.name} {name}",
            beside * share.element * share.samples * self.hidden * elements,
            launches=launches,
            function=f"lstm gates {'forward' if is_forward else 'backward'}",
        )

    def _steps(self, step: Callable[[int], tuple[Work, ...]]) -> tuple[Work, ...]:
        """Kernels of all steps: the layer's part of those that run at once.

        What does not fill a group runs alone, as at both ends of a sequence.

        Args:
            step: kernels of so many steps at once.
        """
        groups, alone = divmod(self.steps, self.beside)
        return (*step(self.beside) * groups, *step(1) * alone)

    def forward(self, share: Share) -> tuple[Work, ...]:
        """Product of all inputs, then a product and gates every step."""
        samples, gates = share.samples, _GATES * self.hidden
        inner = self.hidden if self.is_fused else self.inner + self.hidden

        def step(beside: int) -> tuple[Work, ...]:
            state = self._product("state F", share, (samples, gates, inner), beside)
            return state, self._gates("gates F", share, beside)

        if not self.is_fused:
            return self._steps(step)
        rows = samples * self.steps
        inputs = self._product("inputs F", share, (rows, gates, self.inner))
        return (inputs, *self._steps(step))

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """Gates and the product of states every step, then that of all inputs.

        The gradient of the very first state is computed too, as cuDNN does.
        """
        samples, gates = share.samples, _GATES * self.hidden
        is_joined = self.needs_input_gradient and not self.is_fused
        columns = self.hidden + self.inner * is_joined

        def step(beside: int) -> tuple[Work, ...]:
            state = self._product("state I", share, (samples, columns, gates), beside)
            return self._gates("gates I", share, beside), state

        steps = self._steps(step)
        if is_joined or not self.needs_input_gradient:
            return steps
        dims = (samples * self.steps, self.inner, gates)
        return (*steps, self._product("inputs I", share, dims))

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Both weights' gradients over all steps, and that of the biases."""
        rows, gates = share.samples * self.steps, _GATES * self.hidden
        weights = (
            self._product("inputs W", share, (self.inner, gates, rows)),
            self._product("state W", share, (self.hidden, gates, rows)),
        )
        summed = share.element * rows * gates
        name = f"{self.name} bias W"
        return (*weights, memory_work(name, summed, function="bias weight"))

    def saved_bytes(self, share: Share) -> float:
        """Bytes of inputs, gates, cells and outputs of all steps [B]."""
        elements = self.inner + _KEPT_ELEMENTS * self.hidden
        return share.element * share.samples * self.steps * elements
