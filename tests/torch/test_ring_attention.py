"""Ring attention against attention over the whole sequence."""

from functools import partial
from itertools import product
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from worlds import launch  # noqa: E402

from rehearsal.calibration.devices import Device  # noqa: E402
from rehearsal.calibration.torch_engine.recording import Recorder  # noqa: E402
from rehearsal.calibration.torch_engine.splits.context import places  # noqa: E402
from rehearsal.calibration.torch_engine.splits.ring_attention import AroundRing, Ring  # noqa: E402

KEY, VALUE = 6, 4  # head dimensions, unequal as in latent attention


def inputs(tokens):
    """Queries of 4 heads, and keys and values of 2."""
    torch.manual_seed(0)
    shapes = (1, 4, tokens, KEY), (1, 2, tokens, KEY + VALUE)
    return [torch.randn(s, dtype=torch.float64, requires_grad=True) for s in shapes]


def error(member, is_causal, is_balanced):
    queries, block = inputs(12)
    keys, values = block.repeat_interleave(2, 1).split((KEY, VALUE), -1)
    scores = queries @ keys.mT / KEY**0.5
    if is_causal:
        scores = scores.masked_fill(torch.ones(12, 12).triu(1).bool(), -torch.inf)
    whole = scores.softmax(-1) @ values
    wanted = [whole, *torch.autograd.grad(whole.square().sum(), (queries, block))]
    own = places(12, member.size, "cpu", is_balanced=is_balanced)[member.rank]
    local = queries[:, :, own], block[:, :, own]
    output = AroundRing.apply(*local, Ring(dist.group.WORLD, is_causal, is_balanced))
    found = [output, *torch.autograd.grad(output.square().sum(), local)]
    pairs = zip(found, wanted, strict=True)
    return max((a - b[:, :, own]).abs().max().item() for a, b in pairs)


def run_ring(tokens):
    ring = Ring(dist.group.WORLD, is_causal=True, is_balanced=True)
    AroundRing.apply(*inputs(tokens), ring).sum().backward()


def peak(tokens):
    with Recorder({dist.group.WORLD.group_name: "context"}) as recorder:
        run_ring(tokens)
    return recorder.peak


def order_of_work():
    """One letter each for the start of an exchange, a kernel, and a wait."""
    done = []

    def noted(letter, function, *args, **kwargs):
        done.append(letter)
        result = function(*args, **kwargs)
        return partial(noted, "w", result) if letter == "s" else result

    def spy(owner, name, letter):
        real = getattr(owner, name)
        return mock.patch.object(owner, name, lambda *a, **k: noted(letter, real, *a, **k))

    with (
        spy(Ring, "shift", "s"),
        spy(Device, "attention", "k"),
        spy(Device, "attention_backward", "k"),
    ):
        run_ring(4)
    return "".join(done)


def findings(member):
    errors = [error(member, *case) for case in product((False, True), repeat=2)]
    return max(errors), peak(256) / peak(128), order_of_work()


@pytest.fixture(scope="module")
def ranks():
    return launch(findings, 3)


def test_outputs_and_gradients_equal_those_of_whole_attention(ranks):
    assert all(error < 1e-12 for error, _, _ in ranks)


def test_memory_is_linear_in_the_sequence_length(ranks):
    assert all(growth < 2.05 for _, growth, _ in ranks)


def test_every_exchange_overlaps_a_kernel(ranks):
    assert {order for _, _, order in ranks} == {"skw" * 2 + "k" + "skw" * 3}
