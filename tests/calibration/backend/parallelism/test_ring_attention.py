"""Ring and all-gather attention match full attention in linear memory; the ring overlaps sends."""

from functools import partial
from itertools import product
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402

from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder  # noqa: E402
from rehearsal.calibration.backend.parallelism.context_parallel import (  # noqa: E402
    AllGatherAttention,
    shard_sequence_positions,
)
from rehearsal.calibration.backend.parallelism.ring_attention import (  # noqa: E402
    AttentionRing,
    RingAttention,
)
from rehearsal.calibration.devices import Device  # noqa: E402
from tests.calibration.backend.worlds import launch  # noqa: E402

KEY_DIM, VALUE_DIM = 6, 4  # head dimensions, unequal as in latent attention
METHODS = (RingAttention, AllGatherAttention)


def make_inputs(seq_len):
    """Return queries with 4 heads, and concatenated keys and values with 2."""
    torch.manual_seed(0)
    shapes = (1, 4, seq_len, KEY_DIM), (1, 2, seq_len, KEY_DIM + VALUE_DIM)
    return [torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in shapes]


def max_error(rank_context, method, is_causal, is_balanced):
    queries, kv = make_inputs(12)
    keys, values = kv.repeat_interleave(2, 1).split((KEY_DIM, VALUE_DIM), -1)
    scores = queries @ keys.mT / KEY_DIM**0.5
    if is_causal:
        scores = scores.masked_fill(torch.ones(12, 12).triu(1).bool(), -torch.inf)
    full_output = scores.softmax(-1) @ values
    expected = [full_output, *torch.autograd.grad(full_output.square().sum(), (queries, kv))]
    positions = shard_sequence_positions(
        12, rank_context.world_size, "cpu", is_balanced=is_balanced
    )[rank_context.rank]
    local_inputs = queries[:, :, positions], kv[:, :, positions]
    output = method.apply(*local_inputs, AttentionRing(dist.group.WORLD, is_causal, is_balanced))
    actual = [output, *torch.autograd.grad(output.square().sum(), local_inputs)]
    pairs = zip(actual, expected, strict=True)
    return max(
        (actual_tensor - expected_tensor[:, :, positions]).abs().max().item()
        for actual_tensor, expected_tensor in pairs
    )


def run_attention(method, seq_len):
    ring = AttentionRing(dist.group.WORLD, is_causal=True, is_balanced=True)
    method.apply(*make_inputs(seq_len), ring).sum().backward()


def peak_bytes(method, seq_len):
    with Recorder({dist.group.WORLD.group_name: "context"}) as recorder:
        run_attention(method, seq_len)
    return recorder.peak_bytes


def trace_event_order():
    """Trace exchange starts (s), kernels (k) and waits (w) as a string."""
    events = []

    def log_and_call(letter, function, *args, **kwargs):
        events.append(letter)
        result = function(*args, **kwargs)
        return partial(log_and_call, "w", result) if letter == "s" else result

    def spy(owner, name, letter):
        original = getattr(owner, name)
        return mock.patch.object(
            owner, name, lambda *args, **kwargs: log_and_call(letter, original, *args, **kwargs)
        )

    with (
        spy(AttentionRing, "shift", "s"),
        spy(Device, "attention", "k"),
        spy(Device, "attention_backward", "k"),
    ):
        run_attention(RingAttention, 4)
    return "".join(events)


def measure_rank(rank_context):
    cases = product(METHODS, (False, True), (False, True))
    error = max(max_error(rank_context, *case) for case in cases)
    growth = max(peak_bytes(method, 256) / peak_bytes(method, 128) for method in METHODS)
    return error, growth, trace_event_order()


@pytest.fixture(scope="module")
def rank_results():
    return launch(measure_rank, 3)


def test_each_method_matches_full_attention_outputs_and_gradients(rank_results):
    assert all(error < 1e-12 for error, _, _ in rank_results)


def test_memory_of_each_method_is_linear_in_the_sequence_length(rank_results):
    assert all(growth < 2.05 for _, growth, _ in rank_results)


def test_ring_attention_overlaps_every_kv_exchange_with_an_attention_kernel(rank_results):
    assert {order for _, _, order in rank_results} == {"skw" * 2 + "k" + "skw" * 3}
