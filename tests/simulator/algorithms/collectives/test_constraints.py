"""Unsupported collectives report why, and the registry loads without NumPy."""

import subprocess
import sys

import pytest

from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS, CollectiveOptions


@pytest.mark.parametrize(
    ("pattern", "name", "options", "message"),
    [
        ("all-gather", "recursive-doubling", {}, "takes a power of two of ranks, not 6"),
        ("all-reduce", "hierarchical", {"per_node": 4}, "per_node = 4 does not divide"),
        ("all-reduce", "torus-2d", {"columns": 5}, "columns = 5 does not divide 6"),
        ("all-reduce", "multi-ring", {"num_rings": 0}, "takes at least one ring, not 0"),
        ("all-reduce", "multi-ring", {"orders": ((0, 1),)}, "each of 6 ranks once"),
        ("broadcast", "chain", {"root": 6}, "root 6 is none of 6 ranks"),
        ("push", "sharded", {"num_servers": 0}, "takes at least one server, not 0"),
        (
            *("pull", "sharded", {"num_servers": 7, "is_colocated": True}),
            "7 servers do not fit on 6 workers",
        ),
        ("neighbour-exchange", "direct", {"pairs": ((1, 1),)}, "pair (1, 1) is not two"),
    ],
)
def test_unsupported_options_report_the_reason(pattern, name, options, message):
    algorithm = COLLECTIVE_ALGORITHMS[pattern, name]
    assert message in algorithm.unsupported_reason(6, CollectiveOptions(**options))
    with pytest.raises(ValueError, match=f"{pattern} by {name}: "):
        algorithm.build_rounds(6, 1.0, CollectiveOptions(**options))


def test_every_algorithm_reports_zero_ranks_as_unsupported():
    messages = {algorithm.unsupported_reason(0) for algorithm in COLLECTIVE_ALGORITHMS.values()}
    assert {"takes at least one rank, not 0"} == messages


def test_timing_a_collective_from_the_registry_does_not_import_numpy():
    program = (
        "import sys;"
        "from rehearsal.simulator.algorithms.collectives.algorithm_registry"
        " import COLLECTIVE_ALGORITHMS;"
        "COLLECTIVE_ALGORITHMS['all-reduce', 'ring'].time(1.0, 8, 1.0, 1.0);"
        "print('numpy' in sys.modules)"
    )
    process = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert process.stdout == "False\n"


@pytest.mark.parametrize("pair", [(0, 5), (5, 0)])
def test_neighbour_exchange_accepts_two_different_ranks_in_either_order(pair):
    algorithm = COLLECTIVE_ALGORITHMS["neighbour-exchange", "direct"]
    assert algorithm.unsupported_reason(6, CollectiveOptions(pairs=(pair,))) == ""


def test_neighbour_exchange_without_pairs_sends_to_both_ring_neighbours():
    (only_round,) = COLLECTIVE_ALGORITHMS["neighbour-exchange", "direct"].build_rounds(4, 1e6)
    sends = sorted(zip(only_round.sender.tolist(), only_round.receiver.tolist(), strict=True))
    assert sends == [(0, 1), (0, 3), (1, 0), (1, 2), (2, 1), (2, 3), (3, 0), (3, 2)]
