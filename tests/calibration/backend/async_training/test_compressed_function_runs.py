"""Functions that compress or send slices run on real ranks as with NumPy, and as predicted."""

from functools import partial
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.async_training.step_timing import build_worker_scripts  # noqa: E402
from rehearsal.calibration.backend.compression import tensor_operations  # noqa: E402, F401
from rehearsal.simulator.prediction.resolve import resolve_plan  # noqa: E402
from rehearsal.simulator.primitives.compression.codecs import build_codec  # noqa: E402
from rehearsal.simulator.primitives.compression.compressed_sizes import METHODS, Encoding  # noqa: E402
from tests.calibration.backend.async_training.test_scheme_function_runs import (  # noqa: E402
    MOMENTUM,
    NUM_WORKERS,
    TOLERANCE,
    NumpyReplica,
    build_multi_device_plan,
    build_plan,
    flatten,
    run_plan,
    stack_parameters,
    train_with_numpy,
)
from tests.calibration.backend.nccl_rules import check_nccl_rules  # noqa: E402
from tests.calibration.backend.socket_bytes import count_written_bytes  # noqa: E402
from tests.oracles.compressed_training import train_reference  # noqa: E402
from tests.samples.scheme_functions import (  # noqa: E402
    compressed_diloco,
    compressed_gossip,
    compressed_sgd,
    relayed_slices,
    streaming_diloco,
)

NETWORKS = {
    "switch": {},
    "ring": {"topology": "ring"},
    "two sites": {"cluster.sites": {"count": 2, "bandwidth": "1 Gbit/s", "latency": "5 ms"}},
}
FUNCTIONS = {
    "int8": partial(compressed_diloco, period=2),
    "fragments": streaming_diloco,
    "top-k": partial(compressed_sgd, share=0.1),
}


class Float32Replica(NumpyReplica):
    """A worker whose local steps round as real ones do, so that no sign or rounding flips."""

    def __init__(self, *args):
        super().__init__(*args)
        self.data = self.data.astype(np.float32)

    def compute(self, request):
        for _ in range(request.steps):
            self.velocity = MOMENTUM * self.velocity + self.compute_gradient()
            update = torch.tensor(self.velocity)
            self.data = torch.tensor(self.data).sub(update, alpha=self.lr).numpy()


def compare_with_numpy(worlds, plan, replica_class=NumpyReplica):
    """Return the largest difference of a parameter. `run_plan` also compares the ledger."""
    comparison, reports = run_plan(worlds, plan, warm_up=0)
    assert comparison.measured.comm_table
    expected = train_with_numpy(plan, len(reports[0].losses), replica_class)
    return abs(stack_parameters(reports) - expected).max()


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("name", FUNCTIONS)
def test_parameters_are_numpys_and_the_ledger_is_predicted(worlds, name, network):
    plan = build_plan(FUNCTIONS[name]).replace(NETWORKS[network])
    assert compare_with_numpy(worlds, plan) < TOLERANCE


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("function", [compressed_diloco, compressed_gossip, relayed_slices])
def test_every_method_works_in_every_kind_of_message(worlds, function, method):
    plan = build_plan(partial(function, method=method))
    # Sums in another order can change the last of 16 bits, of updates that are below 0.1.
    tolerance = {"fp16": 0.1 * 2**-10, "bf16": 0.1 * 2**-7}.get(method, TOLERANCE)
    assert compare_with_numpy(worlds, plan, Float32Replica) < tolerance


@pytest.mark.parametrize("method", ["top-k", "random-k", "sign"])
def test_gradients_are_compressed_as_in_the_reference_of_the_built_in_scheme(worlds, method):
    plan = build_plan(partial(compressed_sgd, method=method))
    _, reports = run_plan(worlds, plan)
    built_in = build_plan("all-reduce", compression=method).replace(optimizer="sgd")
    expected = flatten(train_reference(built_in, len(reports[0].losses)))
    assert abs(stack_parameters(reports) - expected).max() < TOLERANCE


@pytest.mark.parametrize(
    ("name", "keys"),
    [("int8", {"period": 2, "payload": "int8"}), ("fragments", {"period": 4, "fragments": 4})],
)
def test_diloco_has_the_parameters_of_the_built_in_scheme(worlds, name, keys):
    _, own = run_plan(worlds, build_plan(FUNCTIONS[name]), warm_up=0)
    num_steps = len(own[0].losses) - keys["period"]  # less the recorded ones
    _, built_in = run_plan(worlds, build_plan("diloco", **keys), warm_up=0, steps=num_steps)
    assert abs(stack_parameters(own) - stack_parameters(built_in)).max() < TOLERANCE


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs Linux's I/O counters")
@pytest.mark.parametrize(
    ("function", "method", "bytes_per_parameter"),
    [
        (compressed_diloco, "int4", 2 * 5 / 6 * 0.5),
        (compressed_diloco, "top-k", 5 * 0.1 * 8),
        (relayed_slices, "int8", 2 / 3),
    ],
)
def test_sockets_carry_only_the_encoded_bytes(worlds, function, method, bytes_per_parameter):
    written = []

    class CountingWorlds:
        def run(self, task, size):
            results = worlds.run(partial(count_written_bytes, task), size)
            written.extend(count for _, count in results)
            return [report for report, _ in results]

    plan = build_plan(partial(function, method=method)).replace(widths=[16, 768, 512, 10])
    _, reports = run_plan(CountingWorlds(), plan)
    num_elements = NUM_WORKERS * len(reports[0].losses) * plan.build_model().parameters
    assert sum(written) / num_elements == pytest.approx(bytes_per_parameter, rel=0.02)


def test_timed_compute_waits_for_the_predicted_operators_on_vectors():
    plan = build_plan(relayed_slices)
    (script, *_) = build_worker_scripts(resolve_plan(plan), 0, 1, is_timed=True)
    result = simulate(plan.replace(nodes=1))  # without messages, only those add to a step
    time_per_round = sum(script.kernel_times) / (len(script.received) / 2)
    assert time_per_round == pytest.approx(result.step_time_s - result.run.step_time_s, rel=0.05)


def every_message(w):
    """Overlap an all-reduce of every kind with a step, beside sends to the neighbors."""
    methods = "int8", "one-bit", "top-k", "random-k", "bf16"
    for _ in w.rounds():
        first, *others = (yield w.gradient()).split(1 + len(methods))
        means = [w.neighbor_average(w.compress(first, "int4"))]
        means += map(w.all_reduce, map(w.compress, others, methods))
        yield w.step()
        w.params -= w.lr * w.concat((yield means))


@pytest.mark.parametrize("case", ["switch", "ring", "uplinks", "fsdp", "pipeline", "data"])
def test_compressed_messages_obey_the_rules_of_nccl(worlds, case):
    if case == "uplinks":
        plan = build_plan(every_message, bandwidth="1 Gbit/s")
    elif case in NETWORKS:
        plan = build_plan(every_message, case)
    else:
        plan = build_multi_device_plan(case).replace(scheme=every_message)
    result = check_nccl_rules(plan, worlds=worlds)
    assert result.violations == []
    assert result.comparison.comm_mismatches == []


@pytest.mark.parametrize("case", ["bf16 parameters", "empty slices"])
def test_unusual_vectors_keep_the_ledger_and_stay_finite(worlds, case):
    plan = build_plan(every_message)
    if case == "empty slices":
        plan = plan.replace(widths=[1, 1])
    else:
        plan = plan.replace(gpu="a100", precision="bf16")
    _, reports = run_plan(worlds, plan)
    assert np.isfinite(stack_parameters(reports)).all()


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("length", [0, 1, 5001])
def test_numpy_decodes_what_torch_encodes(method, length):
    values = torch.randn(length, generator=torch.Generator().manual_seed(0))
    codec = build_codec(Encoding(method, 0.1), seed=1)
    message = codec.encode(values)
    expected = codec.decode(codec.encode(values.numpy()), length)
    np.testing.assert_allclose(codec.decode(message.numpy(), length), expected, rtol=1e-6)
    np.testing.assert_allclose(codec.decode(message, length).numpy(), expected, rtol=1e-6)
