"""Every collective algorithm gives the right result and sends the predicted bytes.

All algorithms run on 2 to 8 ranks of one Gloo world. Tensors hold integers in float64, so that sums
are exact in any order.
"""

from functools import partial

import pytest

torch = pytest.importorskip("torch.distributed")

from torch import Tensor  # noqa: E402

from rehearsal.calibration.backend.communication.p2p_collectives import (  # noqa: E402
    P2PCommunicator,
    run_collective_algorithm,
)
from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS  # noqa: E402
from tests.calibration.backend.communication.collective_cases import (  # noqa: E402
    WORLD_SIZE,
    all_cases,
    message_bytes,
    run_cases,
)
from tests.calibration.backend.worlds import launch  # noqa: E402


@pytest.fixture(scope="module")
def outcomes():
    """Each collective test case, with every rank's error message and bytes sent."""
    test_cases = all_cases()
    outcomes_by_rank = launch(partial(run_cases, cases=test_cases), WORLD_SIZE)
    return list(zip(test_cases, zip(*outcomes_by_rank, strict=True), strict=True))


def test_cases_cover_every_point_to_point_algorithm():
    covered_keys = {key for key, _, _ in all_cases()}
    assert {
        key for key, algorithm in COLLECTIVE_ALGORITHMS.items() if not algorithm.is_in_switch
    } == covered_keys
    assert len(all_cases()) > 150


@pytest.mark.parametrize("key", [k for k, r in COLLECTIVE_ALGORITHMS.items() if not r.is_in_switch])
def test_collective_algorithm_gives_every_rank_the_expected_result(outcomes, key):
    for (case_key, num_ranks, options), rank_outcomes in outcomes:
        if case_key == key:
            errors = [error for error, _ in rank_outcomes if error]
            assert errors == [], f"{num_ranks} ranks, {options}"


@pytest.mark.parametrize("key", [k for k, r in COLLECTIVE_ALGORITHMS.items() if not r.is_in_switch])
def test_bytes_sent_equal_the_predicted_wire_bytes(outcomes, key):
    algorithm = COLLECTIVE_ALGORITHMS[key]
    for (case_key, num_ranks, options), rank_outcomes in outcomes:
        if case_key == key:
            size = message_bytes(algorithm, num_ranks)
            expected = algorithm.wire_bytes(size, num_ranks, options)
            assert expected == pytest.approx(
                sum(sent_bytes for _, sent_bytes in rank_outcomes), rel=1e-12
            )
            rounds = algorithm.build_rounds(num_ranks, size, options)
            for rank, (_, sent_bytes) in enumerate(rank_outcomes):
                predicted_bytes = sum(
                    comm_round.count * comm_round.size[comm_round.sender == rank].sum()
                    for comm_round in rounds
                )
                assert predicted_bytes == pytest.approx(sent_bytes, rel=1e-12)


def test_in_network_reduction_cannot_run_as_point_to_point_sends():
    communicator = P2PCommunicator(group_ranks=range(2), rank=0)
    with pytest.raises(ValueError, match="in-network reduction"):
        run_collective_algorithm(
            COLLECTIVE_ALGORITHMS["all-reduce", "in-network"], Tensor([0.0]), communicator, 2
        )
