"""Gossip, periodic averaging and functions hold as many copies of the parameters as predicted."""

from functools import partial

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.validating.validation import predict_and_run
from rehearsal.simulator.primitives.compression.compressed_sizes import METHODS
from tests.calibration.backend.small_plans import MLP, make_plan
from tests.samples.scheme_functions import (
    compressed_diloco,
    compressed_gossip,
    d_psgd,
    diloco,
    local_sgd,
    relayed_slices,
    sgp,
    streaming_diloco,
)

pytestmark = pytest.mark.mock_gpu

OPTIONS = ExecutionOptions(device="cuda", warm_up=2, steps=3, is_profiled=False)
WIDTH, NUM_LAYERS = 4096, 16
LARGE_BATCH = 8 * WIDTH  # its activations are as large as eight copies
NUM_STATES = 4  # weights, gradients and Adam's two moments
TOLERANCE = 0.1  # of one copy


def late_average(w):
    """Overlap an all-reduce with a step and a gradient."""
    for _ in w.rounds():
        mean = w.all_reduce(w.params)
        gradient = yield w.gradient()
        yield w.step()
        w.params = (yield mean) - w.lr * gradient
        del mean, gradient


# The keys, the workers, and the copies during a step and between steps.
CASES = {
    "d-psgd": ({"scheme": "gossip"}, 3, 0, 3),
    "d-psgd, wheel": ({"scheme": "gossip", "neighbors": "wheel"}, 5, 0, 5),
    "sgp": ({"scheme": "gossip", "exchange": "sgp"}, 3, 0, 2),
    "sgp, wheel": ({"scheme": "gossip", "exchange": "sgp", "neighbors": "wheel"}, 5, 1, 5),
    "local-sgd": ({"scheme": "local-sgd", "period": 2}, 2, 0, 1),
    "diloco": ({"scheme": "diloco", "period": 2}, 2, 2, 3),
    "diloco, overlapped": ({"scheme": "diloco", "period": 2, "overlap_steps": 1}, 2, 3, 3),
    "diloco, fragments": ({"scheme": "diloco", "period": 4, "fragments": 4}, 2, 2, 2.25),
    "d_psgd()": ({"scheme": d_psgd}, 3, 0, 4),
    "sgp()": ({"scheme": sgp}, 3, 2, 5),
    "local_sgd()": ({"scheme": local_sgd}, 2, 0, 2),
    "diloco()": ({"scheme": diloco}, 2, 2, 6),
    "late_average()": ({"scheme": late_average}, 2, 2, 4),
}


def compare_peaks(keys, num_workers, micro, **changes):
    """Return the predicted and the measured peak, in copies of the parameters."""
    plan = make_plan(
        MLP,
        model__widths=[16, *[WIDTH] * (NUM_LAYERS + 1), 16],  # the host generates the inputs
        batch={"global": micro * num_workers, "micro": micro},
        training__optimizer="adam",
        cluster={"device": "h100", "nodes": 1, "gpus_per_node": num_workers},
        synchronization=keys,
        **changes,
    )
    comparison = predict_and_run("plan", plan, OPTIONS)
    assert comparison.comm_mismatches == []
    return [peak / (4 * plan.build_model().parameters) for peak in comparison.memory["allocated"]]


@pytest.mark.parametrize("case", CASES)
def test_copies_between_steps_are_the_peak_of_a_step_without_activations(case):
    expected = NUM_STATES + CASES[case][-1]
    assert compare_peaks(*CASES[case][:2], 8) == pytest.approx([expected] * 2, abs=TOLERANCE)


@pytest.fixture(scope="module")
def single_device_peaks():
    return compare_peaks({}, 1, LARGE_BATCH)


@pytest.mark.parametrize("case", CASES)
def test_only_copies_that_last_through_a_step_add_to_large_activations(case, single_device_peaks):
    keys, num_workers, num_held, _ = CASES[case]
    expected = [peak + num_held for peak in single_device_peaks]
    assert compare_peaks(keys, num_workers, LARGE_BATCH) == pytest.approx(expected, abs=TOLERANCE)


def test_copies_between_steps_reuse_the_temporaries_of_the_optimizer():
    peaks = compare_peaks({"scheme": "gossip"}, 3, 8, training__foreach=True)
    assert peaks == pytest.approx([NUM_STATES + 3] * 2, abs=TOLERANCE)


INT8_DILOCO = {"scheme": "diloco", "period": 2, "payload": "int8"}
PAYLOADS = {
    "int8": (INT8_DILOCO, 9.5),
    "int4": (INT8_DILOCO | {"payload": "int4"}, 9.25),
    "local-sgd": (INT8_DILOCO | {"scheme": "local-sgd"}, 8.5),
    "fragments": (INT8_DILOCO | {"period": 4, "fragments": 4}, 6.875),
}


@pytest.mark.parametrize("case", PAYLOADS)
def test_the_codec_of_an_integer_payload_takes_the_predicted_memory(case):
    keys, expected = PAYLOADS[case]
    assert compare_peaks(keys, 2, 8) == pytest.approx([expected] * 2, abs=TOLERANCE)


def test_four_messages_of_an_overlapped_payload_last_through_a_step(single_device_peaks):
    expected = [peak + 3 + 4 / 4 for peak in single_device_peaks]
    peaks = compare_peaks(INT8_DILOCO | {"overlap_steps": 1}, 2, LARGE_BATCH)
    assert peaks == pytest.approx(expected, abs=TOLERANCE)


def average_compressed(w, method):
    """Keep so few vectors that the codec's temporary tensors make the peak."""
    for _ in w.rounds():
        yield w.step()
        w.params = yield w.all_reduce(w.compress(w.params, method, 0.1))


COMPRESSED = {
    **{method: partial(average_compressed, method=method) for method in METHODS},
    "diloco": compressed_diloco,
    "gossip": compressed_gossip,
    "slices": streaming_diloco,
    "relayed slices": relayed_slices,
}
del COMPRESSED["fp32"]  # this cast makes no copy of fp32 parameters, but is counted as one


@pytest.mark.parametrize("case", COMPRESSED)
def test_slices_and_compressed_vectors_take_the_predicted_memory(case):
    predicted, measured = compare_peaks({"scheme": COMPRESSED[case]}, 2, 8)
    assert predicted == pytest.approx(measured, abs=TOLERANCE)
