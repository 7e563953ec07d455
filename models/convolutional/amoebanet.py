"""AmoebaNet-D for ImageNet, as torchgpipe implements it after GPipe.

It has a stem of one convolution and two reduction cells, which halve the resolution. Three equal
groups of normal cells follow, with a reduction cell between them.

A cell reads the outputs of the two preceding cells, so `output_elements` counts both. A ReLU
precedes each convolution and is not in place, so the convolution saves the ReLU's output.

Source: Real et al., arXiv:1802.01548; kakaobrain/torchgpipe benchmarks/models/amoebanet, whose 3x3
"max" pooling is an average and whose normal cell concatenates states 0, 3, 4 and 6. Tests compare
parameters and FLOP with that code.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.dataflow import LAYER_INPUT, skip_input_name
from rehearsal.models.elementwise.elementwise_functions import Addition, Concatenation, Shift
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise

IMAGE_SHAPE = FeatureMapShape(3, 224, 224)
_NUM_CLASSES = 1000

IDENTITY = "identity"
MEAN_POOL = "mean 3x3"
MAX_POOL = "maximum 2x2"
CONV_1X1 = "1x1"
CONV_3X3 = "3x3"
CONV_1X7_7X1 = "1x7 and 7x1"
# Kernel sizes inside the bottleneck operations, which use a quarter of the channels.
_BOTTLENECK_KERNELS: dict[str, tuple[tuple[int, int], ...]] = {
    CONV_3X3: ((3, 3),),
    CONV_1X7_7X1: ((1, 7), (7, 1)),
}


POOLS = (MEAN_POOL, MAX_POOL)


def _build_operation(
    name: str, feature_map: FeatureMapShape, kind: str, stride: int, *, saves_input: bool
) -> LayerBuilder:
    """Build one convolution, pooling or identity branch of an AmoebaNet cell.

    `saves_input` applies to poolings. PyTorch saves the input even of an average pooling, which
    needs only its size.
    """
    builder = LayerBuilder(feature_map)
    if kind == IDENTITY:
        assert stride == 1
        return builder
    if kind == MEAN_POOL:
        return builder.average_pool(name, 3, stride=stride, padding=1, saves_input=saves_input)
    if kind == MAX_POOL:
        return builder.max_pool(name, 2, stride=stride, saves_input=saves_input)
    if kind == CONV_1X1:
        return _relu_conv_norm(builder, name, feature_map.channels, stride=stride)
    bottleneck_channels = feature_map.channels // 4
    builder = _relu_conv_norm(builder, f"{name} narrow", bottleneck_channels)
    for kernel_size in _BOTTLENECK_KERNELS[kind]:
        builder = _relu_conv_norm(builder, name, bottleneck_channels, kernel_size, stride=stride)
    return _relu_conv_norm(builder, f"{name} wide", feature_map.channels)


def _relu_conv_norm(
    builder: LayerBuilder,
    name: str,
    channels: int,
    kernel_size: tuple[int, int] = (1, 1),
    *,
    stride: int = 1,
) -> LayerBuilder:
    """Append a ReLU, a convolution and a batch norm."""
    padding = (kernel_size[0] // 2, kernel_size[1] // 2)
    builder = builder.relu(f"{name} relu")
    builder = builder.conv(name, channels, kernel_size, stride=stride, padding=padding)
    return builder.batch_norm(f"{name} norm")


def _factorized_reduce(builder: LayerBuilder, name: str, channels: int) -> LayerBuilder:
    """Halve the height and width with two 1x1 convolutions of stride 2.

    One reads the even pixels, and the other a copy that is shifted by one and padded.
    """
    builder = builder.relu(f"{name} relu")
    feature_map = builder.shape
    even = LayerBuilder(feature_map).conv(f"{name} even", channels // 2, 1, stride=2)
    odd = LayerBuilder(feature_map, (_build_shift(name, feature_map),))
    odd = odd.conv(f"{name} odd", channels // 2, 1, stride=2)
    output_shape = replace(even.shape, channels=channels)
    # Forward copies both halves. Backward takes views.
    concatenation = Elementwise(
        f"{name} concatenation",
        4.0 * output_shape.elements,
        0.0,
        launches=(1, 0),
        function=Concatenation(),
    )
    input_name = builder.output_name
    builder = builder.append_branch(even, input_name).append_branch(odd, input_name)
    builder = builder.append(concatenation, output_shape, (even.output_name, odd.output_name))
    return builder.batch_norm(f"{name} norm")


def _build_shift(name: str, feature_map: FeatureMapShape) -> Elementwise:
    """Build a padded shift by one pixel, which reads and writes once.

    Per element, backward copies the gradient without padding (4 bytes), scatters it into zeros once
    per dimension (6 each), and adds the even pixels' gradient (6).
    """
    elements = feature_map.elements
    return Elementwise(
        f"{name} shift", 4.0 * elements, 22.0 * elements, launches=(1, 6), function=Shift()
    )


class Genotype(NamedTuple):
    """The wiring of an AmoebaNet cell: which operation reads which feature map.

    The feature maps are called states. States 0 and 1 are the cell's inputs. Each pair of `steps`
    is summed into the next state.

    Fields:
        steps: `(input state, operation)`, in pairs.
        concatenated: States that form the output.
        stride: Applies to steps that read state 0 or 1.
    """

    steps: tuple[tuple[int, str], ...]
    concatenated: tuple[int, ...]
    stride: int

    def num_readers(self, state: int) -> int:
        """Return the number of operations in the cell that read the hidden state `state`."""
        num_steps = sum(input_state == state for input_state, _ in self.steps)
        return num_steps + 1 if state in self.concatenated else num_steps

    def is_first_pool_of_state(self, step: int) -> bool:
        """Return whether no earlier pooling in the cell reads the input of operation `step`."""
        pooled_states = [state for state, kind in self.steps[:step] if kind in POOLS]
        return self.steps[step][0] not in pooled_states


NORMAL_CELL = Genotype(
    (
        *((1, CONV_1X1), (1, MEAN_POOL)),
        *((1, IDENTITY), (0, CONV_1X7_7X1)),
        *((0, CONV_1X1), (0, CONV_1X7_7X1)),
        *((2, MEAN_POOL), (2, IDENTITY)),
        *((1, MEAN_POOL), (5, CONV_1X1)),
    ),
    concatenated=(0, 3, 4, 6),
    stride=1,
)
REDUCTION_CELL = Genotype(
    (
        *((0, MAX_POOL), (0, MEAN_POOL)),
        *((2, IDENTITY), (1, CONV_3X3)),
        *((2, CONV_1X7_7X1), (2, MEAN_POOL)),
        *((3, IDENTITY), (1, MAX_POOL)),
        *((2, MEAN_POOL), (3, CONV_1X1)),
    ),
    concatenated=(4, 5, 6),
    stride=2,
)


class CellInputs(NamedTuple):
    """The shapes of the outputs of the two layers before a cell.

    Fields:
        is_reduced: Whether `previous` has half the resolution of `second_previous`.
        is_stem: Whether both are the output of the stem.
    """

    previous: FeatureMapShape
    second_previous: FeatureMapShape
    is_reduced: bool
    is_stem: bool = False


def amoebanet_d(num_layers: int, num_filters: int) -> Model:
    """Build AmoebaNet-D (L, D) for 224 x 224 images.

    Args:
        num_layers: L, the number of normal cells, a multiple of three.
        num_filters: D, four times the channels of the first convolution.
    """
    if num_layers % 3:
        raise ValueError(f"layers: {num_layers} is not a multiple of 3")
    channels = num_filters // 4
    stem = LayerBuilder(IMAGE_SHAPE).relu("relu")
    stem = stem.conv("conv", channels, 3, stride=2, padding=1, needs_input_gradient=False)
    stem = stem.batch_norm("norm")
    layers = [stem.to_layer("stem 1")]
    inputs = CellInputs(stem.shape, stem.shape, is_reduced=False, is_stem=True)
    cell_cache: dict[tuple[CellInputs, bool, int], tuple[Layer, CellInputs]] = {}
    for name, is_reduction in _list_cells(num_layers // 3):
        channels *= 2 if is_reduction else 1
        cell_key = (inputs, is_reduction, channels)
        if cell_key not in cell_cache:
            cell_cache[cell_key] = _build_cell(name, inputs, channels, is_reduction=is_reduction)
        layer, inputs = cell_cache[cell_key]
        layers.append(layer)
    head = LayerBuilder(inputs.previous).average_pool(
        "average", inputs.previous.height, saves_input=True
    )
    classifier = head.linear("fc", _NUM_CLASSES).loss().to_layer("classify")
    # Pop the last cell's skip connection, which nothing else consumes.
    layers.append(replace(classifier, num_skip_inputs=1))
    return Model(f"amoebanet-d-{num_layers}-{num_filters}", tuple(layers), tokens_per_sample=1)


def _list_cells(num_normal: int) -> list[tuple[str, bool]]:
    """Return `(name, is_reduction)` for each cell after the stem convolution."""
    cells = [("stem 2", True), ("stem 3", True)]
    for group in (1, 3, 5):
        cells += [(f"cells {group} normal", False)] * num_normal
        if group < 5:
            cells.append((f"cell {group + 1} reduction", True))
    return cells


def _build_cell(
    name: str, inputs: CellInputs, channels: int, *, is_reduction: bool
) -> tuple[Layer, CellInputs]:
    """Build a cell as one layer, and return it with the next cell's inputs."""
    genotype = REDUCTION_CELL if is_reduction else NORMAL_CELL
    first_input = _relu_conv_norm(LayerBuilder(inputs.previous), "narrow 1", channels)
    second_input = _project_second_input(inputs, channels)
    second_input_name = LAYER_INPUT if inputs.is_stem else skip_input_name(1)
    builder = LayerBuilder(inputs.previous).append_branch(first_input, LAYER_INPUT)
    state_names = [builder.output_name]
    if second_input.operators:
        builder = builder.append_branch(second_input, second_input_name)
    state_names.append(builder.output_name if second_input.operators else second_input_name)
    states = [first_input.shape, second_input.shape]
    # Zipping one iterator with itself yields consecutive pairs.
    steps = iter(genotype.steps)
    for state_index, step_pair in enumerate(zip(steps, steps, strict=True), start=2):
        branches = [
            _build_operation(
                f"state {state_index} {branch_number} {kind}",
                states[state],
                kind,
                genotype.stride if state < 2 else 1,
                saves_input=genotype.is_first_pool_of_state(
                    2 * (state_index - 2) + branch_number - 1
                ),
            )
            for branch_number, (state, kind) in enumerate(step_pair, start=1)
        ]
        summand_names: list[str] = []
        for branch, (state, _) in zip(branches, step_pair, strict=True):
            if branch.operators:
                builder = builder.append_branch(branch, state_names[state])
            summand_names.append(builder.output_name if branch.operators else state_names[state])
        state_shape = branches[0].shape
        addition = Elementwise(
            f"state {state_index} sum",
            6.0 * state_shape.elements,
            0.0,
            launches=(1, 0),
            function=Addition(),
        )
        builder = builder.append(addition, state_shape, tuple(summand_names))
        states.append(state_shape)
        state_names.append(builder.output_name)
    last_state = states[genotype.concatenated[-1]]
    output = replace(last_state, channels=len(genotype.concatenated) * channels)
    concatenation = _build_cell_concatenation(output, genotype, states, inputs)
    input_names = tuple(state_names[state] for state in genotype.concatenated)
    builder = builder.append(concatenation, output, input_names)
    layer = replace(
        builder.to_layer(name),
        output_elements=output.elements + inputs.previous.elements,
        passthrough_elements=inputs.previous.elements,
        num_skip_inputs=0 if inputs.is_stem else 1,
        skip_outputs=(LAYER_INPUT,),
    )
    return layer, CellInputs(output, inputs.previous, is_reduced=is_reduction)


def _project_second_input(inputs: CellInputs, channels: int) -> LayerBuilder:
    """Project the second-to-last cell's output to the shape of the last cell's output."""
    builder = LayerBuilder(inputs.second_previous)
    if inputs.is_reduced:
        return _factorized_reduce(builder, "narrow 2", channels)
    if inputs.second_previous.channels != channels:
        return _relu_conv_norm(builder, "narrow 2", channels)
    return builder


def _build_cell_concatenation(
    output: FeatureMapShape, genotype: Genotype, states: list[FeatureMapShape], inputs: CellInputs
) -> Elementwise:
    """Build the cell's concatenation, which also accounts for its gradient sums.

    Forward copies the states. Backward takes views, but a tensor with n readers needs n - 1
    gradient additions. That applies to every state, and to the previous cell's output, which the
    next cell also reads (and this one twice after the stem).
    """
    counts = ((genotype.num_readers(state) - 1, shape) for state, shape in enumerate(states))
    gradient_sums = [(count, shape) for count, shape in counts if count > 0]
    gradient_sums.append((2 if inputs.is_stem else 1, inputs.previous))
    return Elementwise(
        "concatenation",
        forward_bytes=4.0 * output.elements,
        backward_bytes=6.0 * sum(count * shape.elements for count, shape in gradient_sums),
        launches=(1, sum(count for count, _ in gradient_sums)),
        function=Concatenation(),
    )
