"""Slices and compressed vectors of scheme functions: their values, costs and faults."""

import inspect
import random
from collections import deque
from functools import partial
from typing import get_args

import numpy as np
import pytest

from rehearsal import Plan, PlanError, learn, scale, simulate
from rehearsal.simulator.planning.sections.value_types import Compression, PayloadDtype
from rehearsal.simulator.primitives.compression.codecs import ShardedMessages, build_codec
from rehearsal.simulator.primitives.compression.compressed_sizes import METHODS, Encoding
from rehearsal.simulator.primitives.scheme_functions.extents import WHOLE
from rehearsal.simulator.primitives.scheme_functions.usage import VectorUsage
from rehearsal.simulator.primitives.scheme_functions.vector import Vector, concat
from tests.samples.scheme_functions import (
    compressed_gossip,
    compressed_sgd,
    local_sgd,
    relayed_slices,
)

PLAN = Plan(
    model={"name": "resnet50"},
    batch={"global": 128, "micro": 32},
    training={"precision": "fp32", "optimizer": "sgd"},
    cluster={"device": "v100", "nodes": 4, "gpus_per_node": 1, "network": {"link": "ethernet-10"}},
)
NUM_PARAMETERS = 25_557_032
COPY_BYTES = 4 * NUM_PARAMETERS


def predict(function, **changes):
    return simulate(PLAN.replace(scheme=function, **changes))


def test_methods_are_those_of_payload_and_compression():
    assert {*METHODS} == {*get_args(PayloadDtype), *get_args(Compression)} - {"power-sgd"}


@pytest.mark.parametrize("method", METHODS)
def test_a_message_has_the_predicted_size(method):
    encoding = Encoding(method, 0.1)
    for length in (0, 1, 7, 2048, 2049, 5001):
        message = build_codec(encoding).encode(np.ones(length, np.float32))
        assert message.nbytes == encoding.count_bytes(length, 4)


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("top-k", [0, -7, 0, 3.3]),
        ("sign", [3, -3, -3, 3]),
        ("int4", [1, -7, 0, 3]),
        ("int8", np.array([24, -127, -7, 60]) * 7 / 127),
        ("bf16", [166 / 128, -7, -205 / 512, 211 / 64]),
    ],
)
def test_codecs_give_the_values_of_their_definitions(method, expected):
    codec = build_codec(Encoding(method, 0.5))
    assert codec.decode(codec.encode(np.array([1.3, -7, -0.4, 3.3])), 4) == pytest.approx(expected)


@pytest.mark.parametrize("method", ["int8", "int4", "one-bit"])
def test_shards_carry_exactly_what_their_vector_decodes_to(method):
    """Otherwise `x - sent` would not be the error. These shards start within blocks."""
    rng = np.random.default_rng(0)
    codec = build_codec(Encoding(method))
    for length, num_ranks in ((3, 5), (2048, 2), (9001, 3), (20_000, 7)):
        vectors = rng.normal(size=(num_ranks, length)) * np.geomspace(100, 1, length)
        messages = [*map(codec.encode, vectors)]
        shards = ShardedMessages(Encoding(method), length, num_ranks)
        received = np.stack([*map(shards.split, messages)], 1)
        gathered = np.stack([*map(shards.encode_mean, received, range(num_ranks))])
        assert gathered.shape == shards.gathered_shape
        mean = np.mean([codec.decode(message, length) for message in messages], 0)
        np.testing.assert_allclose(shards.decode_means(gathered), shards.round_mean(mean), 1e-6)


@pytest.mark.parametrize("method", ["int8", "int4", "one-bit"])
def test_padding_does_not_change_a_mean(method):
    mean = np.array([4.5, -4.5] * 5)
    assert ShardedMessages(Encoding(method), 10, 8).round_mean(mean) == pytest.approx(mean)


def test_slices_are_numpys_and_join_again():
    rng = random.Random(0)
    for _ in range(100):
        values = np.arange(float(rng.randrange(1, 60)))
        parts, expected = [Vector(VectorUsage(len(values)), values)], [values]
        for _ in range(3):
            index, count = rng.randrange(len(parts)), rng.randrange(1, 7)
            parts[index : index + 1] = parts[index].split(count)
            expected[index : index + 1] = np.array_split(expected[index], count)
        assert [[*part.data] for part in parts] == [*map(list, expected)]
        assert concat(parts).extent == WHOLE
        assert [*concat(parts).data] == [*values]


def test_joined_slices_split_into_the_same_slices():
    parts = Vector(VectorUsage(10), np.arange(10)).split(4)
    last, first = concat([parts[3], parts[0]]).split(2)
    assert [*(last + parts[3]).data, *(first + parts[0]).data] == [16, 18, 0, 2, 4]


def test_a_slice_costs_its_share_of_bytes_time_and_memory():
    def shift(w, slices):
        for _ in w.rounds():
            yield w.step()
            w.send(w.params.split(slices)[0], (w.rank + 1) % w.size)
            _kept = yield w.recv((w.rank - 1) % w.size)

    whole, quarter = (predict(shift, slices=count) for count in (1, 4))
    assert quarter.run.exchanges_per_period[0].bytes == COPY_BYTES  # from four workers
    exposed = [each.breakdown.exposed_communication_s for each in (whole, quarter)]
    assert exposed[1] == pytest.approx(exposed[0] / 4, rel=0.03)
    assert whole.memory.buffers - quarter.memory.buffers == pytest.approx(0.75 * COPY_BYTES)


def test_arithmetic_makes_a_compressed_vector_plain():
    def scaled(w):
        for _ in w.rounds():
            yield w.step()
            w.params = yield w.all_reduce(2 * w.compress(w.params, "sign"))

    assert predict(scaled).run.exchanges_per_period == predict(local_sgd).run.exchanges_per_period


def test_a_received_vector_is_passed_on_in_its_encoding():
    (row,) = predict(relayed_slices, method="bf16").run.exchanges_per_period
    assert (row.count, row.bytes) == (3 * 4 * 2, 4 * 2 * 2 * NUM_PARAMETERS)


@pytest.mark.parametrize("function", [compressed_sgd, compressed_gossip, relayed_slices])
def test_a_single_worker_compresses_but_sends_nothing(function):
    result = predict(function, nodes=1)
    assert not result.run.exchanges_per_period
    assert result.breakdown.compute_s > predict(local_sgd, nodes=1).breakdown.compute_s


def test_a_sweep_has_the_bytes_of_each_share_and_method():
    over = {"method": ["top-k", "random-k"], "share": [0.01, 0.1]}
    rows = scale(PLAN.replace(scheme=compressed_sgd), over).rows
    expected = [3 * 8 * 0.01, 3 * 8 * 0.1, 1.5 * 4 * 0.01, 1.5 * 4 * 0.1]
    sizes = [row["bytes_per_step"] / NUM_PARAMETERS for row in rows]
    assert sizes == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("method", ["top-k", "random-k"])
def test_keeping_every_element_trains_as_an_all_reduce(method):
    schemes = [partial(compressed_sgd, method=method, share=1), "all-reduce"]
    own, built_in = learn(PLAN, schemes=schemes, batches=20, rates=[0.1]).plans
    assert own.curve.points[10].loss == pytest.approx(built_in.curve.points[10].loss, abs=1e-12)


@pytest.mark.parametrize("method", ["fp16", "bf16", "int4", "one-bit", "top-k"])
def test_a_rate_that_overflows_a_codec_is_reported_as_diverged(method):
    plan = PLAN.replace(scheme=compressed_sgd, method=method)
    (row,) = learn(plan, problem="quadratic", batches=8, rates=[1e100]).rows
    assert row["diverged_at_s"] is not None


def keeps_history(w, ranks=None, every=1, most=None):
    history = deque(maxlen=most)
    for t in w.rounds():
        yield w.step()
        if t % every == 0 and w.rank in (ranks or [w.rank]):
            history.append(w.params)
        w.params = yield w.all_reduce(w.params)


@pytest.mark.parametrize("nodes", [2, 32])
@pytest.mark.parametrize("arguments", [{}, {"ranks": [1]}, {"every": 500}], ids=str)
def test_vectors_that_grow_are_refused(nodes, arguments):
    with pytest.raises(PlanError, match=r"vectors of keeps_history\(.*\) grow"):
        predict(partial(keeps_history, **arguments), nodes=nodes, micro=4)


@pytest.mark.parametrize("nodes", [2, 32])
def test_a_bounded_history_counts_in_full(nodes):
    short, long = (predict(keeps_history, most=n, nodes=nodes, micro=4) for n in (10, 100))
    assert long.memory.buffers - short.memory.buffers == pytest.approx(90 * COPY_BYTES)


def test_a_history_counts_beyond_the_rounds_that_all_workers_run():
    short, long = (predict(keeps_history, most=n, nodes=32, micro=4) for n in (10, 1000))
    assert (long.memory.buffers - short.memory.buffers) / COPY_BYTES == pytest.approx(990, abs=1.01)
    assert long.fits == "no"


@pytest.mark.parametrize("generator", ["random", "numpy", "unseeded"])
def test_a_deadlock_from_random_numbers_names_the_remedy(generator):
    def loopless(w):
        rng = {"random": random, "numpy": np.random, "unseeded": random.Random()}[generator]
        rng.seed(None if generator == "unseeded" else 0)
        for _ in w.rounds():
            yield w.step()
            if rng.random() < 0.25:
                w.params = yield w.all_reduce(w.params)

    with pytest.raises(PlanError, match=r"deadlock.*random\.Random\(0\)"):
        predict(loopless)


def test_a_report_says_how_many_rounds_it_rests_on():
    def late_phase(w):
        for t in w.rounds():
            yield w.step(1 if t < 5000 else 8)
            w.params = yield w.all_reduce(w.params)

    result = predict(late_phase)
    assert result.step_time_s == predict(local_sgd).step_time_s
    assert "timed from its first 4,096 rounds" in " ".join(result.text().split())
    assert result.to_json()["run"]["rounds_examined"] == 4096


def test_the_key_of_a_built_in_scheme_points_to_compress():
    with pytest.raises(PlanError, match=r"call w\.compress"):
        predict(local_sgd, compression="top-k")


FAULTS = {
    "no method 'power-sgd'; use fp32": lambda w, x: w.compress(x, "power-sgd"),
    "at most 1, not 10": lambda w, x: w.compress(x, "top-k", share=10),
    "at most 1, not '1%'": lambda w, x: w.compress(x, "top-k", share="1%"),
    "compress needs a vector, not list": lambda w, x: w.compress(x.split(2), "int8"),
    "split(0) needs a count from 1 to 2,048": lambda _, x: x.split(0),
    "slice 0 of 2 and a whole vector cover different": lambda _, x: x.split(2)[0] + x,
    "concat needs vectors, not int": lambda w, x: w.concat([x, 0]),
    "cannot grow beyond 2,048 slices": lambda w, x: w.concat([x] * 3000),
    "in order, not 2 joined": lambda w, x: setattr(w, "params", w.concat(x.split(2)[::-1])),
    "but worker 1 has slice 1 of 4": lambda w, x: w.all_reduce(x.split(4)[w.rank]),
    "1 has a whole vector in fp16": lambda w, x: w.all_reduce(w.compress(x, METHODS[w.rank])),
    "cannot average (slice": lambda w, x: w.neighbor_average(x.split(4)[w.rank]),
}


@pytest.mark.parametrize("message", FAULTS)
def test_a_misused_vector_names_the_line(message):
    call = FAULTS[message]

    def faulty(w):
        for _ in w.rounds():
            yield w.step()
            yield call(w, w.params)

    with pytest.raises(PlanError) as error:
        predict(faulty)
    assert message in str(error.value)
    assert f"line {inspect.getsourcelines(call)[1]} of" in str(error.value)
    assert "random.Random" not in str(error.value)
