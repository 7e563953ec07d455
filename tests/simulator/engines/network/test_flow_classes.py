"""The solver for classes of same-route flows matches the general fluid network."""

import random

import numpy as np
import pytest

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork
from rehearsal.simulator.engines.network.flow_classes import (
    ClassFlowSolver,
    SharedPort,
    class_fair_rates,
)


def arrival_times(start_flow, clock, sends):
    """Return the arrival time of each `(start_time, flow_class, size)`."""
    end_times = [0.0] * len(sends)

    def send(index, start_time, flow_class, size):
        yield clock.timeout(start_time)
        yield start_flow(flow_class, size)
        end_times[index] = clock.now

    for index, (start_time, flow_class, size) in enumerate(sends):
        clock.process(send(index, start_time, flow_class, size))
    clock.run()
    return end_times


@pytest.mark.parametrize("seed", range(5))
def test_flow_class_solver_and_fluid_network_give_equal_arrival_times(seed):
    # Each flow has a private link of one of two speeds, and all share one port.
    rng = random.Random(seed)
    sends = [(rng.uniform(0, 3), rng.randrange(2), rng.uniform(1, 9)) for _ in range(40)]
    shared_bandwidth, limits = 10.0, (1.0, 4.0)
    clock = Clock()
    ports = [
        SharedPort(shared_bandwidth, (1.0, 1.0), (0.0, 0.0)),
        SharedPort(limits[0], (0.0, 0.0), (1.0, 0.0)),
        SharedPort(limits[1], (0.0, 0.0), (0.0, 1.0)),
    ]
    ends = arrival_times(ClassFlowSolver(clock, ports).start, clock, sends)

    clock = Clock()
    private_bandwidths = [limits[flow_class] for _, flow_class, _ in sends]
    network = FluidNetwork(clock, [shared_bandwidth, *private_bandwidths])
    link_ids = iter(range(1, len(sends) + 1))
    link_by_send = {send: next(link_ids) for send in sends}

    def start_fluid_flow(flow_class, size):
        private_link = link_by_send[next(send for send in sends if send[1:] == (flow_class, size))]
        return network.start(np.array([0, private_link]), [size, size])

    assert ends == pytest.approx(arrival_times(start_fluid_flow, clock, sends))


def test_capped_class_leaves_its_spare_bandwidth_to_other_classes():
    ports = [SharedPort(10.0, (1.0, 1.0), (0.0, 0.0)), SharedPort(1.0, (0.0, 0.0), (1.0, 0.0))]
    assert class_fair_rates(ports, [2, 4]) == pytest.approx([1.0, 2.0])
    assert class_fair_rates(ports, [0, 4]) == pytest.approx([0.0, 2.5])


def test_flow_classes_without_a_shared_port_do_not_slow_each_other():
    ports = [SharedPort(10.0, (1.0, 0.0), (0.0, 0.0)), SharedPort(4.0, (0.0, 0.0), (0.0, 1.0))]
    sends = [(0.0, 0, 10.0), (0.0, 0, 10.0), (0.5, 1, 4.0), (0.5, 1, 4.0)]
    clock = Clock()
    ends = arrival_times(ClassFlowSolver(clock, ports).start, clock, sends)
    assert ends == pytest.approx([2.0, 2.0, 1.5, 1.5])


def test_unlimited_port_delivers_instantly():
    clock = Clock()
    solver = ClassFlowSolver(clock, [SharedPort(float("inf"), (1.0,), (0.0,))])
    assert arrival_times(solver.start, clock, [(0.0, 0, 9.0), (2.0, 0, 9.0)]) == [0.0, 2.0]
