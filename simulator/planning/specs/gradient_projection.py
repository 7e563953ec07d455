"""The state and temporaries of GaLore and APOLLO, which run Adam on projected gradients.

Both project the gradient of each linear module in the transformer layers along its shorter side.
With sides m ≤ n and rank r, they store two r x n moments and an m x r projection. All other weights
keep Adam's whole moments: the embedding, the LM head, norms, and stacked experts, which are no
linear modules.

Source: galore-torch 1.0, `adamw.py` and `galore_projector.py`; apollo-torch 1.0.3, `apollo.py`.

Assumes: a pipeline's stages hold this state in proportion to their parameters. A step is one of
those between two renewals of the projections, for which GaLore runs an SVD of each gradient.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.linear_module_names import get_linear_modules
from rehearsal.models.model import Model
from rehearsal.models.operators import Linear, Operator
from rehearsal.models.parameter_shapes import operator_parameter_shapes
from rehearsal.units import Count


class ProjectedMatrix(NamedTuple):
    """The sides of a weight whose gradient is projected, and the rank of its projection."""

    short_side: int
    long_side: int
    rank: int

    @property
    def elements(self) -> int:
        """The number of weights."""
        return self.short_side * self.long_side


class GradientProjection(NamedTuple):
    """The projected weights of a whole model.

    Fields:
        matrices: The number of weights of each shape.
        num_params: All trainable parameters, projected or not.
        largest_other: The elements of the largest tensor that is not projected.
    """

    matrices: tuple[tuple[ProjectedMatrix, int], ...]
    num_params: Count
    largest_other: Count

    @property
    def moment_ratio(self) -> float:
        """The elements of one of Adam's moments, per parameter."""
        saved = sum(n * (m.elements - m.rank * m.long_side) for m, n in self.matrices)
        return 1 - saved / self.num_params

    @property
    def projection_ratio(self) -> float:
        """The elements of the projections, per parameter."""
        return sum(n * m.rank * m.short_side for m, n in self.matrices) / self.num_params

    @property
    def largest_tensor(self) -> Count:
        """The elements of the largest trainable tensor."""
        return max([self.largest_other, *(matrix.elements for matrix, _ in self.matrices)])

    @property
    def svd_elements(self) -> Count:
        """The elements of the largest gradient together with its singular vectors."""
        return max((2 * m.elements + m.short_side**2 for m, _ in self.matrices), default=0)


def project_gradients(model: Model, rank: int, *, has_stacked_experts: bool) -> GradientProjection:
    """Return which of a model's trainable weights get a projection of at most `rank`."""
    counts = Counter[ProjectedMatrix]()
    largest_other = 0
    for layer, num_layers in Counter(model.layers).items():
        for operator in layer.operators:
            is_stacked = has_stacked_experts and isinstance(operator, ExpertLinear)
            is_projected = layer.is_block and operator.parameters and not is_stacked
            sides = list(_iter_module_sides(operator, model)) if is_projected else []
            for short_side, long_side in map(sorted, sides):
                counts[ProjectedMatrix(short_side, long_side, min(rank, short_side))] += num_layers
            if not sides:
                sizes = (tensor.elements for tensor in operator_parameter_shapes(operator))
                largest_other = max([largest_other, *sizes])
    return GradientProjection(tuple(counts.items()), model.parameters, largest_other)


def _iter_module_sides(operator: Operator, model: Model) -> Iterator[tuple[int, int]]:
    """Yield the input and output features of each `nn.Linear` that an operator stands for."""
    if isinstance(operator, ExpertLinear):
        yield from [(operator.in_features, operator.out_features)] * operator.num_experts
    elif isinstance(operator, Linear):
        modules = get_linear_modules(operator, model) if model.shape else ()
        for width in [module.out_features for module in modules] or [operator.out_features]:
            yield operator.in_features, width
