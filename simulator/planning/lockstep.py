"""Find the data-parallel replicas that wait for each other in every micro-batch.

Such replicas run at the pace of the slowest, and must all run the same number of micro-batches.
All others meet only once per step, when they reduce their gradients.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd, lcm
from typing import NamedTuple

from rehearsal.models.model import Model
from rehearsal.models.operators.embedding import EmbeddingBag
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection


class Lockstep(NamedTuple):
    """A collective in every micro-batch, among `num_replicas` consecutive DP replicas.

    Fields:
        key: The plan key that causes it.
        cause: A clause that says what the replicas exchange.
    """

    num_replicas: int
    key: str
    cause: str


def count_lockstep_replicas(
    parallelism: ParallelismSection, training: TrainingSection, model: Model
) -> int:
    """Return how many consecutive DP replicas of a valid plan run in lockstep."""
    locksteps = iter_locksteps(parallelism, training, model, parallelism.data)
    return lcm(*(lockstep.num_replicas for lockstep in locksteps))


def iter_locksteps(
    parallelism: ParallelismSection, training: TrainingSection, model: Model, dp_size: int
) -> Iterator[Lockstep]:
    """Yield each kind of collective that replicas call in every micro-batch."""
    yield from iter_layout_locksteps(parallelism, dp_size)
    if _shards_each_microbatch(parallelism) and all_reduces_each_microbatch(parallelism, training):
        cause = "HSDP all-reduces the gradient shards"
        yield Lockstep(dp_size, "parallelism.all_reduce_each", cause)
    if training.amax_reduction_group == "stage":
        yield Lockstep(
            dp_size, "training.amax_reduction_group", "FP8 training all-reduces its scales"
        )
    if any(isinstance(op, EmbeddingBag) for layer in model.layer_counts for op in layer.operators):
        yield Lockstep(dp_size, "model.name", "the embedding tables exchange their lookups")


def iter_layout_locksteps(parallelism: ParallelismSection, dp_size: int) -> Iterator[Lockstep]:
    """Yield those of `iter_locksteps` that follow from `[parallelism]` alone."""

    def count_replicas(num_ranks: int) -> int:
        # Shard and EP groups count CP ranks, which belong to one replica.
        return gcd(num_ranks // gcd(num_ranks, parallelism.context), dp_size)

    if _shards_each_microbatch(parallelism):
        cause = "ZeRO-2 reduce-scatters the gradients"
        if parallelism.zero == 3:
            # Whether a pipeline keeps them gathered depends on its library, schedule and objective.
            verb = "all-gathers" if parallelism.pipeline == 1 else "may all-gather"
            cause = f"FSDP (ZeRO-3) {verb} the parameters"
        num_shards = parallelism.shard or dp_size * parallelism.context
        yield Lockstep(count_replicas(num_shards), "parallelism.zero", cause)
    if parallelism.expert > 1:
        cause = "expert parallelism exchanges tokens"
        yield Lockstep(count_replicas(parallelism.ep_replicas), "parallelism.expert", cause)
    if any(layer.split == "neurons" for layer in parallelism.layers):
        cause = "layers that are split by neurons exchange their inputs"
        yield Lockstep(dp_size, "parallelism.layers", cause)


def all_reduces_each_microbatch(parallelism: ParallelismSection, training: TrainingSection) -> bool:
    """Return whether HSDP all-reduces after every reduce-scatter, and not only the last."""
    if parallelism.all_reduce_each is None:
        return not training.traits.defers_hsdp_all_reduce
    return parallelism.all_reduce_each


def _shards_each_microbatch(parallelism: ParallelismSection) -> bool:
    """Return whether the number of a shard group's collectives can grow with its micro-batches."""
    if parallelism.zero == 2:
        return parallelism.reduce_each is not False
    return parallelism.zero == 3
