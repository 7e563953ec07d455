"""What Muon computes and sends beside its momentum: steps with whole matrices.

Five iterations bring the momentum of a matrix of m x n numbers, m ≤ n, near to an
orthogonal one; each has three products:

    5 · 2 (2 m² n + m³) FLOP

Where ranks divide the optimizer's states, each takes its part of the matrices: their
momentum comes together by an all-to-all, and the steps go back by another.

Assumes: tensor ranks orthogonalise the parts that they hold. The embedding and the
logits are updated by Adam, whose second state is not counted.

Source: Jordan et al., Muon (kellerjordan.github.io/posts/muon), with five iterations;
the exchange, microsoft/dion; both from memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from rehearsal.models.model import Layer
from rehearsal.models.operators import Split
from rehearsal.models.tensors import tensors
from rehearsal.models.work import matrix_work
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.workload import Item, Message

_ITERATIONS = 5
_ELEMENT = 2  # bytes of bf16, in which they run


def orthogonalisation(plan: Plan, stages: Iterable[LoweredStage]) -> Iterator[Item]:
    """Products of a device's part of the matrices, and both exchanges.

    Args:
        plan: of the step.
        stages: of the device.
    """
    mesh = plan.parallelism
    shards = mesh.shard if mesh.zero else 1
    layers = [layer for low in stages for layer in low.stage.layers]
    blocks = Counter(layer for layer in layers if layer.role == "block")
    matrices = Counter[tuple[float, float]]()
    for layer, count in blocks.items():
        for shape, copies in _matrices(layer, mesh.tensor, mesh.expert_ranks):
            matrices[shape] += int(count * copies)
    numbers = sum(m * n * count for (m, n), count in matrices.items())
    sent = _ELEMENT * numbers / shards
    exchange = Message("Muon all-to-all", "all-to-all", "shard", sent)
    exchanges = (exchange,) * (shards > 1)
    yield from exchanges
    for (m, n), count in matrices.items():
        for rows, columns, inner in ((m, m, n), (m, m, m), (m, n, m)):
            yield matrix_work(
                "orthogonalisation",
                rows=rows,
                columns=columns,
                inner=inner,
                batch=_ITERATIONS * count / shards,
                element=_ELEMENT,
            )
    yield from exchanges


def _matrices(
    layer: Layer, tensor: int, expert: int
) -> Iterator[tuple[tuple[float, float], float]]:
    """Sides of each matrix on a tensor rank, the shorter first, and how many.

    Of experts there is a matrix each.
    """
    for operator in layer.operators:
        for each in tensors(operator):
            if len(each.shape) < 2:
                continue
            *several, rows, columns = map(float, each.shape)
            if operator.split is Split.COLUMN and not several:
                rows /= tensor
            elif operator.split is not Split.NONE:
                columns /= tensor
            copies = several[0] / expert if several else 1.0
            yield (min(rows, columns), max(rows, columns)), copies
