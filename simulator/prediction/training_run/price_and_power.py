"""Hourly price and power of a plan's devices and of its dedicated parameter servers."""

from __future__ import annotations

from collections import Counter, defaultdict
from math import fsum
from statistics import fmean

from rehearsal.simulator.planning.hardware.node_devices import (
    count_nodes_by_device,
    node_device_names,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.run import RunSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import price_and_carbon
from rehearsal.units import Ratio, Watts

_CPU_HOST_PRICE_RATIO: Ratio = 1 / 8
"""Price of a CPU-only host relative to a GPU node with the same NICs.

Source: AWS on demand, c5n.18xlarge ($3.89) and p3dn.24xlarge ($31.21), both with 100 Gbit/s (from
memory).
"""

_WAITING_POWER_SHARE: Ratio = 0.2
"""The share of its power limit that a GPU draws while it waits.

Source: nvidia-smi of GPUs that wait in a collective shows 152 of 700 W on H100 (NVIDIA/nccl#1550)
and 66 of 300 W on V100 (zai-org/GLM-130B#32).
"""


def mean_device_price(plan: ResolvedPlan) -> price_and_carbon.CitedRate | None:
    """Return the mean dollars per device-hour, or None if a device has no price.

    The plan's own prices have no date or source.
    """
    assert plan.run
    if plan.run.price is not None and not (plan.run.prices or plan.cluster.groups):
        return price_and_carbon.CitedRate(plan.run.price, "", "")
    shares = []
    cited_rates = []
    for _, rate, num_nodes in _list_node_prices(plan.source):
        if rate is None:
            return None
        shares.append(rate.value * (num_nodes / plan.cluster.nodes))
        cited_rates += [rate] if rate.date else []
    citations = "; ".join(sorted({rate.source for rate in cited_rates}))
    date = min((rate.date for rate in cited_rates), default="")
    # An exact sum rounds to the same cent in any order of the groups.
    return price_and_carbon.CitedRate(fsum(shares), date, citations)


def mean_list_price(plan: Plan) -> float | None:
    """Return the mean dollars per device-hour of the nodes that only the catalogue prices."""
    nodes_by_price: Counter[float] = Counter()
    for _, rate, num_nodes in _list_node_prices(plan):
        if rate is None:
            return None
        if rate.date:  # the plan's own prices have none
            nodes_by_price[rate.value] += num_nodes
    if not nodes_by_price:
        return None
    total = nodes_by_price.total()
    return fsum(price * (num_nodes / total) for price, num_nodes in nodes_by_price.items())


def list_type_prices(plan: Plan) -> dict[str, float | None]:
    """Return the mean dollars per device-hour of each GPU type; None if a node has no price."""
    node_prices: dict[str, list[float | None]] = defaultdict(list)
    for name, rate, num_nodes in _list_node_prices(plan):
        node_prices[name] += [rate.value if rate else None] * num_nodes
    means: dict[str, float | None] = dict.fromkeys(node_prices)
    for name, prices in node_prices.items():
        known_prices = [price for price in prices if price is not None]
        if len(known_prices) == len(prices):
            means[name] = fmean(known_prices)
    return means


def list_unpriced_devices(plan: Plan) -> list[str]:
    """Return the names of the plan's devices that neither it nor the catalogue prices."""
    names = (name for name, price in list_type_prices(plan).items() if price is None)
    return sorted(load_device(name).name for name in names)


def _list_node_prices(plan: Plan) -> list[tuple[str, price_and_carbon.CitedRate | None, int]]:
    """Return each GPU type and price in use, with its number of nodes."""
    cluster = plan.cluster
    stated: list[float | None] = [None] * cluster.nodes
    if cluster.groups:
        stated = [group.price for group in cluster.groups for _ in range(group.nodes)]
    prices = []
    nodes = Counter(zip(node_device_names(cluster), stated, strict=True))
    for (name, price), num_nodes in nodes.items():
        rate = _find_device_price(plan.run, load_device(name).name, price)
        prices.append((name, rate, num_nodes))
    return prices


def _find_device_price(
    run: RunSection | None, device_name: str, group_price: float | None
) -> price_and_carbon.CitedRate | None:
    """Look a price up in the node's group, `run.prices`, `run.price` and then the catalogue."""
    price = group_price
    if price is None and run:
        own_prices = {load_device(name).name: value for name, value in run.prices or ()}
        price = own_prices.get(device_name, run.price)
    if price is None:
        return price_and_carbon.hourly_price(device_name)
    return price_and_carbon.CitedRate(price, "", "")


def mean_device_power(plan: ResolvedPlan, busy_fraction: Ratio = 1.0) -> Watts | None:
    """Return the mean power per device, or None if it is unknown for any device.

    An accelerator draws its power limit for the `busy_fraction` of the time in which it computes.
    A CPU polls while it waits, and so draws as much.
    """
    assert plan.run
    if plan.run.power:
        return plan.run.power
    nodes_by_device = count_nodes_by_device(plan.cluster)
    if not all(device.power for device, _ in nodes_by_device):
        return None
    limit = sum(
        device.power * (num_nodes / plan.cluster.nodes) for device, num_nodes in nodes_by_device
    )
    if plan.built_cluster.device.is_cpu:
        return limit
    return limit * (busy_fraction + _WAITING_POWER_SHARE * (1 - busy_fraction))


def count_dedicated_servers(plan: ResolvedPlan) -> int:
    """Return the number of parameter servers that run on their own hosts."""
    sync = plan.synchronization
    if not sync.dedicated_servers or sync.centre != "servers":
        return 0
    return sync.servers or plan.cluster.nodes


def server_price(plan: ResolvedPlan, device_price: float) -> float:
    """Return the dollars per hour of one dedicated parameter server."""
    assert plan.run
    if plan.run.server_price is not None:
        return plan.run.server_price
    name = plan.synchronization.server_device
    if name and (listed_price := price_and_carbon.hourly_price(load_device(name).name)):
        return listed_price.value
    if plan.built_cluster.device.is_cpu:
        return device_price  # one more CPU like the workers'
    return _CPU_HOST_PRICE_RATIO * device_price * plan.cluster.gpus_per_node


def server_power(plan: ResolvedPlan, device_power: Watts) -> Watts:
    """Return the power of one dedicated parameter server.

    Unless `run.server_power` sets it, this is the power of its CPU and host, or, if the CPU's power
    is unknown, that of a GPU node without the GPUs.
    """
    assert plan.run
    if plan.run.server_power is not None:
        return plan.run.server_power
    name = plan.synchronization.server_device
    cpu_power = load_device(name).power if name else 0.0
    if not cpu_power and plan.built_cluster.device.is_cpu:
        cpu_power = device_power
    if cpu_power:
        return cpu_power * (1 + plan.run.host_power)
    return plan.run.host_power * device_power * plan.cluster.gpus_per_node
