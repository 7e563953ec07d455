"""The LSTM operator.

One GEMM projects the inputs of all time steps. The hidden-state projection is sequential: each step
runs a small GEMM and a pointwise kernel for the gates.

In a stack, a step depends on the same step of the layer below and on its own previous step. cuDNN
runs all ready steps concurrently, so L layers take about the time of one.

Without a fused cell, each step multiplies the concatenated input and hidden state, and each gate
operation is a kernel.

Limits: cuDNN's persistent kernels, which keep the weights on chip, are not modelled.

Source: Appleyard et al., arXiv:1604.01946, section 3 (from memory); tests compare the FLOP with
torch.nn.LSTM. The unfused cell: TensorFlow 1, `BasicLSTMCell.call`, and its gradients (from
memory).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from rehearsal.models.kernel_work import (
    PASS_LETTERS,
    KernelWork,
    ShardSpec,
    gemm_kernel,
    memory_kernel,
)
from rehearsal.models.operators.operator import Split

# Elements accessed per hidden unit and step. Forward reads eight gate pre-activations and the cell
# state, and writes four gates, the cell state and the output.
_FORWARD_ELEMENTS = 15
# Backward reads four gates, two cells, two gradients of the output and one of the cell,
# and writes four gradients of the gates and one of the cell.
_BACKWARD_ELEMENTS = 14
# The same for an unfused cell, and its number of kernels.
_UNFUSED_FORWARD_ELEMENTS = 44
_UNFUSED_FORWARD_KERNELS = 13
_UNFUSED_BACKWARD_ELEMENTS = 52
_UNFUSED_BACKWARD_KERNELS = 16
_NUM_GATES = 4
_DIRECTION_BY_LETTER = {letter: direction for direction, letter in PASS_LETTERS.items()}
# The gates, cell state and output are saved, in addition to the input.
_SAVED_ELEMENTS = 6


@dataclass(frozen=True, slots=True)
class Lstm:
    """One LSTM layer over a sequence.

    Fields:
        needs_input_gradient: False if the input is the training sample.
        num_concurrent_layers: Layers of the stack whose steps run concurrently.
        is_fused: Whether one kernel runs all pointwise operations of a step.
    """

    name: str
    num_steps: int
    input_size: int
    hidden_size: int
    needs_input_gradient: bool = True
    num_concurrent_layers: int = 1
    is_fused: bool = True

    split = Split.NONE
    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Number of weights and biases: 4 h (input_size + h + 2)."""
        return _NUM_GATES * self.hidden_size * (self.input_size + self.hidden_size + 2)

    def _gemm_kernel(
        self, name: str, shard: ShardSpec, dims: tuple[float, float, float], num_concurrent: int = 1
    ) -> KernelWork:
        rows, columns, inner = dims
        return gemm_kernel(
            f"{self.name} {name}",
            rows=rows,
            columns=columns,
            inner=inner,
            batch=num_concurrent,
            dtype_bytes=shard.dtype_bytes,
            function=f"product {_DIRECTION_BY_LETTER[name[-1]]}",
        )

    def _gate_kernel(self, name: str, shard: ShardSpec, num_concurrent: int) -> KernelWork:
        is_forward = name.endswith("F")
        elements = _FORWARD_ELEMENTS if is_forward else _BACKWARD_ELEMENTS
        launches = 1
        if not self.is_fused:
            elements = _UNFUSED_FORWARD_ELEMENTS if is_forward else _UNFUSED_BACKWARD_ELEMENTS
            launches = _UNFUSED_FORWARD_KERNELS if is_forward else _UNFUSED_BACKWARD_KERNELS
        return memory_kernel(
            f"{self.name} {name}",
            num_concurrent * shard.dtype_bytes * shard.samples * self.hidden_size * elements,
            launches=launches,
            function=f"lstm gates {'forward' if is_forward else 'backward'}",
        )

    def _unroll_time_steps(
        self, step_kernels: Callable[[int], tuple[KernelWork, ...]]
    ) -> tuple[KernelWork, ...]:
        """Return this layer's kernels for all time steps.

        `step_kernels(n)` returns the kernels of n concurrent steps. Steps that do not fill a group
        run one by one, as at both ends of a sequence.
        """
        num_groups, remainder = divmod(self.num_steps, self.num_concurrent_layers)
        return (
            *step_kernels(self.num_concurrent_layers) * num_groups,
            *step_kernels(1) * remainder,
        )

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return one GEMM for all inputs, then a GEMM and a gate kernel per time step."""
        batch_size = shard.samples
        gate_features = _NUM_GATES * self.hidden_size
        inner = self.hidden_size if self.is_fused else self.input_size + self.hidden_size

        def step_kernels(num_concurrent: int) -> tuple[KernelWork, ...]:
            hidden_gemm = self._gemm_kernel(
                "state F", shard, (batch_size, gate_features, inner), num_concurrent
            )
            return hidden_gemm, self._gate_kernel("gates F", shard, num_concurrent)

        if not self.is_fused:
            return self._unroll_time_steps(step_kernels)
        rows = batch_size * self.num_steps
        input_gemm = self._gemm_kernel("inputs F", shard, (rows, gate_features, self.input_size))
        return (input_gemm, *self._unroll_time_steps(step_kernels))

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return a gate kernel and a GEMM per step, then one GEMM for all inputs.

        Like cuDNN, this also computes the gradient of the initial state.
        """
        batch_size = shard.samples
        gate_features = _NUM_GATES * self.hidden_size
        is_concatenated = self.needs_input_gradient and not self.is_fused
        columns = self.hidden_size + self.input_size if is_concatenated else self.hidden_size

        def step_kernels(num_concurrent: int) -> tuple[KernelWork, ...]:
            hidden_gemm = self._gemm_kernel(
                "state I", shard, (batch_size, columns, gate_features), num_concurrent
            )
            return self._gate_kernel("gates I", shard, num_concurrent), hidden_gemm

        kernels = self._unroll_time_steps(step_kernels)
        if is_concatenated or not self.needs_input_gradient:
            return kernels
        dims = (batch_size * self.num_steps, self.input_size, gate_features)
        return (*kernels, self._gemm_kernel("inputs I", shard, dims))

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the gradient kernels of the input weights, hidden weights and biases."""
        rows = shard.samples * self.num_steps
        gate_features = _NUM_GATES * self.hidden_size
        gemms = (
            self._gemm_kernel("inputs W", shard, (self.input_size, gate_features, rows)),
            self._gemm_kernel("state W", shard, (self.hidden_size, gate_features, rows)),
        )
        reduced_bytes = shard.dtype_bytes * rows * gate_features
        name = f"{self.name} bias W"
        return (*gemms, memory_kernel(name, reduced_bytes, function="bias weight"))

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of all steps' inputs, gates, cell states and outputs."""
        elements = self.input_size + _SAVED_ELEMENTS * self.hidden_size
        return shard.dtype_bytes * shard.samples * self.num_steps * elements
