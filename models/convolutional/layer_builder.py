"""A builder for chains of convolutional operators that tracks the output shape.

    LayerBuilder(FeatureMapShape(3, 224, 224)).conv("conv1", 64, 11).relu("relu1")

Builders are immutable: each method returns a new one.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from rehearsal.models.convolutional import elementwise_ops
from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape
from rehearsal.models.dataflow import LAYER_INPUT, SEQUENTIAL, OperatorInputs
from rehearsal.models.elementwise.elementwise_functions import Pool
from rehearsal.models.model import Layer
from rehearsal.models.non_transformers.cross_entropy import build_cross_entropy
from rehearsal.models.operators import Convolution, Linear, Operator

IntOrPair = int | tuple[int, int]


@dataclass(frozen=True, slots=True)
class LayerBuilder:
    """An immutable builder that chains operators into a CNN layer and tracks their shape.

    Fields:
        operator_inputs: Inputs of the operators that do not read their predecessor.
    """

    shape: FeatureMapShape
    operators: tuple[Operator, ...] = ()
    operator_inputs: OperatorInputs = field(default_factory=lambda: SEQUENTIAL)

    def append(
        self,
        operator: Operator,
        output_shape: FeatureMapShape | None = None,
        input_names: tuple[str, ...] | None = None,
    ) -> LayerBuilder:
        """Return a builder with `operator` added; by default it reads the current output."""
        new_inputs = {operator.name: input_names} if input_names else {}
        return LayerBuilder(
            output_shape or self.shape,
            (*self.operators, operator),
            {**self.operator_inputs, **new_inputs},
        )

    def append_branch(self, branch: LayerBuilder, input_name: str) -> LayerBuilder:
        """Return a builder with the operators of `branch` added; they start from `input_name`."""
        first_name = branch.operators[0].name
        branch_inputs = branch.operator_inputs
        return LayerBuilder(
            branch.shape,
            self.operators + branch.operators,
            {**self.operator_inputs, first_name: (input_name,), **branch_inputs},
        )

    @property
    def output_name(self) -> str:
        """The name by which later operators refer to the current output."""
        return self.operators[-1].name if self.operators else LAYER_INPUT

    def conv(  # noqa: PLR0913 - a convolution has that many dimensions
        self,
        name: str,
        channels: int,
        kernel_size: IntOrPair,
        *,
        stride: IntOrPair = 1,
        padding: IntOrPair = 0,
        groups: int = 1,
        bias: bool = False,
        saves_input: bool = True,
        needs_input_gradient: bool = True,
    ) -> LayerBuilder:
        """Append a convolution with `channels` output channels."""
        output_shape = self.shape.after_window(kernel_size, stride, padding, channels)
        operator = Convolution(
            name,
            self.shape.channels,
            channels,
            kernel_size=elementwise_ops.to_pair(kernel_size),
            output_size=(output_shape.height, output_shape.width),
            input_elements=self.shape.elements,
            groups=groups,
            bias=bias,
            saves_input=saves_input,
            needs_input_gradient=needs_input_gradient,
            padding=elementwise_ops.to_pair(padding),
        )
        return self.append(operator, output_shape)

    def batch_norm(self, name: str) -> LayerBuilder:
        """Append a batch norm."""
        return self.append(elementwise_ops.build_batch_norm(name, self.shape))

    def relu(self, name: str) -> LayerBuilder:
        """Append an in-place ReLU."""
        return self.append(elementwise_ops.build_relu(name, self.shape))

    def max_pool(  # noqa: PLR0913 - the arguments of a pooling
        self,
        name: str,
        kernel_size: int,
        *,
        stride: int,
        padding: int = 0,
        ceil_mode: bool = False,
        saves_input: bool = True,
    ) -> LayerBuilder:
        """Append a max pooling."""
        output_shape = self.shape.after_window(kernel_size, stride, padding, ceil_mode=ceil_mode)
        function = Pool("max", kernel_size, stride, padding, ceil_mode)
        operator = elementwise_ops.build_max_pool(
            name, self.shape, output_shape, function, saves_input=saves_input
        )
        return self.append(operator, output_shape)

    def average_pool(
        self,
        name: str,
        kernel_size: int,
        *,
        stride: int = 1,
        padding: int = 0,
        saves_input: bool = False,
    ) -> LayerBuilder:
        """Append an average pooling."""
        output_shape = self.shape.after_window(kernel_size, stride, padding)
        function = Pool("average", kernel_size, stride, padding)
        operator = elementwise_ops.build_average_pool(
            name, self.shape, output_shape, function, saves_input=saves_input
        )
        return self.append(operator, output_shape)

    def dropout(self, name: str, *, saves_input: bool = True) -> LayerBuilder:
        """Append a dropout."""
        return self.append(elementwise_ops.build_dropout(name, self.shape, saves_input=saves_input))

    def linear(self, name: str, features: int) -> LayerBuilder:
        """Append a linear layer over the flattened feature maps."""
        operator = Linear(name, 1, self.shape.elements, features)
        return self.append(operator, FeatureMapShape(features, 1, 1))

    def loss(self, name: str = "cross entropy") -> LayerBuilder:
        """Append a softmax cross-entropy."""
        return self.append(build_cross_entropy(name, self.shape.elements))

    def to_layer(self, name: str) -> Layer:
        """Return a `Layer` called `name` that holds the operators appended so far."""
        return Layer(
            name, self.operators, self.shape.elements, operator_inputs=self.operator_inputs
        )

    def start_next(self) -> LayerBuilder:
        """Return an empty builder whose input is the current output."""
        return LayerBuilder(self.shape)
