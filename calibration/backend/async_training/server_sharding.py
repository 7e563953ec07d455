"""Assign the flattened parameters to parameter servers.

By default, servers get equal contiguous ranges. With `whole_variables`, each operator goes to the
least loaded server, as in the simulator. Under Project Adam, each server gets consecutive whole
operators.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate, chain, pairwise
from typing import NamedTuple

import torch

from rehearsal.calibration.backend.async_training.gradient_factors import (
    assign_operators_to_servers,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.workers.push_chunks import PushBucket

IndexRange = tuple[int, int]
"""Start and end of a contiguous range of the flattened parameters."""


class ServerSharding(NamedTuple):
    """The index ranges of the flattened parameters that each server stores."""

    ranges_by_server: tuple[tuple[IndexRange, ...], ...]

    @property
    def shard_sizes(self) -> tuple[int, ...]:
        """Number of parameters on each server."""
        return tuple(sum(end - start for start, end in ranges) for ranges in self.ranges_by_server)

    def split_by_server(self, flat_tensor: torch.Tensor) -> list[torch.Tensor]:
        """Split a flat tensor into one shard per server."""
        return [self.get_shard(flat_tensor, index) for index in range(len(self.ranges_by_server))]

    def get_shard(self, flat_tensor: torch.Tensor, index: int) -> torch.Tensor:
        """Return one shard of a flat tensor, as a view if it is contiguous."""
        return _gather_ranges(flat_tensor, self.ranges_by_server[index])

    def to_model_order(self, concatenated: torch.Tensor) -> torch.Tensor:
        """Reorder the concatenated shards of all servers into parameter order."""
        ranges = list(chain(*self.ranges_by_server))
        if ranges == sorted(ranges):
            return concatenated
        flat_tensor = torch.empty_like(concatenated)
        sizes = [end - start for start, end in ranges]
        for (start, end), range_values in zip(ranges, concatenated.split(sizes), strict=True):
            flat_tensor[start:end] = range_values
        return flat_tensor


def build_server_sharding(
    global_plan: ResolvedPlan, num_servers: int, buckets: Sequence[IndexRange] = ()
) -> ServerSharding:
    """Assign the plan's parameters to servers; with `buckets`, each has a shard of every bucket."""
    sync = global_plan.synchronization
    model = global_plan.built_model
    buckets = buckets or [(0, int(model.parameters))]
    if sync.whole_variables or sync.spec.servers_run_gemms:
        slices_by_server = assign_operators_to_servers(
            model, num_servers, is_greedy=sync.whole_variables
        )
        return ServerSharding(
            tuple(
                _merge_adjacent(
                    (max(start, low), min(end, high))
                    for start, end, _ in slices
                    if start < high and end > low
                )
                for low, high in buckets
                for slices in slices_by_server
            )
        )
    ranges: list[IndexRange] = []
    for low, high in buckets:
        offsets = (low - (low - high) * server // num_servers for server in range(num_servers + 1))
        ranges += pairwise(offsets)
    return ServerSharding(tuple((index_range,) for index_range in ranges))


def list_bucket_ranges(buckets: Sequence[PushBucket], num_parameters: int) -> list[IndexRange]:
    """Return where each gradient bucket lies in the flattened parameters, the last layers first."""
    offsets = accumulate((-round(bucket.size) for bucket in buckets[:-1]), initial=num_parameters)
    return [(start, end) for end, start in pairwise([*offsets, 0])]


def _merge_adjacent(ranges: Iterable[IndexRange]) -> tuple[IndexRange, ...]:
    merged: list[IndexRange] = []
    for start, end in ranges:
        is_adjacent = bool(merged) and merged[-1][1] == start
        merged.append((merged.pop()[0] if is_adjacent else start, end))
    return tuple(merged)


def _gather_ranges(flat_tensor: torch.Tensor, ranges: tuple[IndexRange, ...]) -> torch.Tensor:
    """Concatenate ranges of a flat tensor; a single range is returned as a view."""
    if len(ranges) == 1:
        ((start, end),) = ranges
        return flat_tensor[start:end]
    return torch.cat([flat_tensor[:0], *(flat_tensor[start:end] for start, end in ranges)])
