"""Time of the host-side stages of a parameter-server push or pull.

Each node first reduces the gradients of its devices and then sends them to the servers, which
reduce again and update. Parameters return along the same path.
"""

from __future__ import annotations

from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds


def host_copy_time(
    size: Bytes, num_devices: Count, link_bandwidth: BytesPerSecond, root_bandwidth: BytesPerSecond
) -> Seconds:
    """Time for g devices under one PCIe root to copy S bytes each to or from the host.

    T = max(S / link bandwidth, g S / root bandwidth)

    Assumes: traffic in the opposite direction does not interfere.

    Source: derived above.

    >>> host_copy_time(8.0, 4, link_bandwidth=8.0, root_bandwidth=16.0)
    2.0
    """
    return maximum(size / link_bandwidth, num_devices * size / root_bandwidth)


def host_reduce_time(size: Bytes, num_inputs: Count, rate: BytesPerSecond) -> Seconds:
    """Time for a host to sum k inputs of S bytes at the memory bandwidth `rate`.

    T = (k + 1) S / rate: reads every input, writes the sum.

    Assumes: the data does not fit in cache.

    Source: derived above.

    >>> host_reduce_time(8.0, 3, rate=16.0)
    2.0
    """
    return (num_inputs + 1) * size / rate
