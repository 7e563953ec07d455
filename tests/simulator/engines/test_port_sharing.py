"""Transfers that come and go keep their weighted max-min fair speeds on a switch's ports."""

from random import Random

import pytest

from rehearsal.simulator.engines.port_sharing import PortSharing

TOLERANCE = 1e-7


def assert_fair(slowdowns, loads, weights):
    """No port is overloaded, and a slowed transfer is the fastest per weight on a full port."""
    rates = {op: 1 / (slowdown * weights[op]) for op, slowdown in slowdowns.items()}
    users = {port: [op for op in rates if port in loads[op]] for op in rates for port in loads[op]}
    used = {port: sum(loads[op][port] / slowdowns[op] for op in ops) for port, ops in users.items()}
    assert max(used.values(), default=0) <= 1 + TOLERANCE
    for op, slowdown in slowdowns.items():
        assert slowdown >= 1
        full_ports = [port for port in loads[op] if used[port] >= 1 - TOLERANCE]
        highest_rates = [max(rates[other] for other in users[port]) for port in full_ports]
        is_limited = any(rate <= rates[op] * (1 + TOLERANCE) for rate in highest_rates)
        assert is_limited or slowdown == pytest.approx(1, rel=TOLERANCE)


@pytest.mark.parametrize("has_ties", [False, True])
def test_speeds_are_fair_after_every_change(has_ties):
    for seed in range(25):
        rng = Random(seed)
        ports = range(rng.randint(3, 12))
        sizes = [1, 1, 0.5, 0.25, 1e-7] if has_ties else [rng.random() for _ in range(50)]
        loads = {
            op: {port: rng.choice(sizes) for port in rng.sample(ports, rng.randint(1, 3))}
            for op in range(25)
        }
        weights = [rng.choice([0.7, 1, 1, 2, 8]) for _ in loads]
        sharing = PortSharing(loads, weights)
        slowdowns = {}
        for op in rng.choices(range(len(loads)), k=50):
            if slowdowns.pop(op, None):
                changed = sharing.remove(op)
            else:
                slowdowns[op] = 1.0
                changed = sharing.add(op)
            slowdowns |= {each: sharing.get_slowdown(each) for each in changed}
            assert_fair(slowdowns, loads, weights)


def test_a_change_in_a_deep_pipeline_reaches_only_its_neighbours():
    depth = 200
    sends = {stage: {stage: 1.0, stage + 1: 1.0} for stage in range(depth)}
    sharing = PortSharing(sends | {depth: {100: 1.0}}, [1.0] * (depth + 1))
    for stage in sends:
        sharing.add(stage)
    assert {*sharing.add(depth)} <= {*range(96, 104), depth}
    assert [sharing.get_slowdown(op) for op in (0, 99, 100, depth)] == pytest.approx([2, 3, 3, 3])
