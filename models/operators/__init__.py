"""The operators that layers are made of, which turn dimensions into kernels.

An operator holds its unsharded dimensions for one sample. For any `ShardSpec` it returns the
kernels of its forward pass (F), input gradient (I) and weight gradient (W), and the activation
bytes that it saves for backward.

Start with `operator.py`, which defines the interface, and then `matmul.py` and `elementwise.py`.

Source of the saved activations: Korthikanti et al., arXiv:2205.05198, section 4.
"""

from rehearsal.models.operators.convolution import Convolution
from rehearsal.models.operators.elementwise import Elementwise
from rehearsal.models.operators.embedding import Embedding, EmbeddingAllToAll, EmbeddingBag
from rehearsal.models.operators.locally_connected import LocallyConnected
from rehearsal.models.operators.lstm import Lstm
from rehearsal.models.operators.matmul import BatchedMatmul, Linear
from rehearsal.models.operators.operator import Operator, ParameterFree, Split, num_shards
from rehearsal.models.operators.spatial_sharding import SlidingWindow, Window, build_rank_grid

__all__ = [
    "BatchedMatmul",
    "Convolution",
    "Elementwise",
    "Embedding",
    "EmbeddingAllToAll",
    "EmbeddingBag",
    "Linear",
    "LocallyConnected",
    "Lstm",
    "Operator",
    "ParameterFree",
    "SlidingWindow",
    "Split",
    "Window",
    "build_rank_grid",
    "num_shards",
]
