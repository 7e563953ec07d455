"""Execute the simulator's collective algorithms on real tensors.

No algorithm is defined here. The simulator's algorithm table says which rank sends which blocks to
whom. `execution` turns that into point-to-point operations, and `patterns` maps each collective's
input and output to blocks.
"""

from rehearsal.calibration.torch_engine.collectives.execution import execute_rounds
from rehearsal.calibration.torch_engine.collectives.patterns import run_collective_algorithm
from rehearsal.calibration.torch_engine.collectives.peers import P2PCommunicator
from rehearsal.calibration.torch_engine.collectives.rank_rounds import (
    BlockTransfer,
    P2PRound,
    build_rank_rounds,
    iter_rounds,
)

__all__ = [
    "BlockTransfer",
    "P2PCommunicator",
    "P2PRound",
    "build_rank_rounds",
    "execute_rounds",
    "iter_rounds",
    "run_collective_algorithm",
]
