"""Halo exchanges between ranks that split a feature map spatially.

A rank's sliding windows read positions that its neighbours hold. The forward pass receives them,
and the backward pass returns their gradients. Each rank sends all of its halos at once.

Limits: each rank loads the input that it reads, so the first layer exchanges nothing.

Source: Dean et al., Large Scale Distributed Deep Networks, NIPS 2012, figure 1; Coates et al., Deep
learning with COTS HPC systems, ICML 2013, section 4 (both from memory).
"""

from __future__ import annotations

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import Elementwise, LocallyConnected, Operator, Split
from rehearsal.simulator.primitives.workload import Message, Repeat, Transfer


def build_halo_exchange(
    operator: Operator, shard: ShardSpec, *, is_backward: bool
) -> tuple[Message | Repeat, ...]:
    """Build a spatially split operator's forward or backward halo exchange, if it has one."""
    if operator.split is not Split.SPATIAL or shard.tp_size == 1:
        return ()
    if not isinstance(operator, LocallyConnected | Elementwise):
        return ()
    if isinstance(operator, LocallyConnected) and not operator.needs_input_gradient:
        return ()
    window = operator.sliding_window
    if window is None:
        return ()
    bytes_per_element = shard.dtype_bytes * shard.samples / window.num_passes
    sends = tuple(
        Transfer(owner, reader, bytes_per_element * elements)
        for owner, reader, elements in window.halo_transfers(int(shard.tp_size))
    )
    name = f"{operator.name} halo exchange"
    if is_backward:
        name = f"{operator.name} gradient halo exchange"
        # Gradients return to the owner of each halo.
        sends = tuple(Transfer(destination, source, size) for source, destination, size in sends)
    total_bytes = sum(send.size for send in sends)
    message = Message(name, "neighbour-exchange", "tensor", total_bytes, sends=sends)
    return (message if window.num_passes == 1 else Repeat((message,), window.num_passes),)
