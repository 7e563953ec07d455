"""Hourly price and power of a plan's devices and of its dedicated parameter servers."""

from __future__ import annotations

from rehearsal.simulator.planning.node_devices import device_counts
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies import catalogue, rates
from rehearsal.topologies.units import Ratio, Watts

_HOST_SHARE: Ratio = 1 / 8
"""Price of a host without GPUs over that of a GPU node with the same NICs.

Source: AWS on demand, c5n.18xlarge ($3.89) and p3dn.24xlarge ($31.21), both with
100 Gbit/s (from memory).
"""


def price_of(plan: Plan) -> rates.Rate | None:
    """Dollars per device-hour, averaged over nodes; None if any device has no price.

    `run.price` applies to every device, and has no date or source.
    """
    assert plan.run
    if plan.run.price is not None:
        return rates.Rate(plan.run.price, "", "")
    mean, used = 0.0, []
    for device, nodes in device_counts(plan.cluster):
        rate = rates.price(device.name)
        if rate is None:
            return None
        mean += rate.value * (nodes / plan.cluster.nodes)
        used.append(rate)
    sources = "; ".join(dict.fromkeys(rate.source for rate in used))
    return rates.Rate(mean, min(rate.date for rate in used), sources)


def power_of(plan: Plan) -> Watts | None:
    """Power per device, averaged over nodes; None if any device has none stated [W]."""
    assert plan.run
    if plan.run.power:
        return plan.run.power
    counts = device_counts(plan.cluster)
    if not all(device.power for device, _ in counts):
        return None
    return sum(device.power * (nodes / plan.cluster.nodes) for device, nodes in counts)


def num_servers(plan: Plan) -> int:
    """Parameter servers on hosts of their own [1]."""
    keys = plan.synchronization
    if not keys.dedicated_servers or keys.centre != "servers":
        return 0
    return keys.servers or plan.cluster.nodes


def server_price(plan: Plan, device_price: float) -> float:
    """Dollars per hour of one dedicated server, given those of a worker's device."""
    assert plan.run
    if plan.run.server_price is not None:
        return plan.run.server_price
    name = plan.synchronization.server_device
    if name and (own := rates.price(catalogue.device(name).name)):
        return own.value
    if plan.build_cluster().device.is_processor:
        return device_price  # one more processor like the workers'
    return _HOST_SHARE * device_price * plan.cluster.devices_per_node


def server_power(plan: Plan, device_power: Watts) -> Watts:
    """Power of one dedicated server, given that of a worker's device [W].

    It is a processor and its host where the processor's power is known, and else a GPU
    node without its GPUs.
    """
    assert plan.run
    if plan.run.server_power is not None:
        return plan.run.server_power
    name = plan.synchronization.server_device
    processor = catalogue.device(name).power if name else 0.0
    if not processor and plan.build_cluster().device.is_processor:
        processor = device_power
    if processor:
        return processor * (1 + plan.run.host_power)
    return plan.run.host_power * device_power * plan.cluster.devices_per_node
