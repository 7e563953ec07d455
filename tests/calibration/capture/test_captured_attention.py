"""Captured attention runs the kernel that PyTorch would select."""

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from rehearsal import Plan, capture  # noqa: E402
from rehearsal.simulator.prediction.resolve import resolve_plan  # noqa: E402
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402

TOKENS, HEADS, HEAD_DIM = 2048, 4, 128


class SelfAttention(nn.Module):
    def __init__(self, *, has_mask):
        super().__init__()
        self.qkv = nn.Linear(HEADS * HEAD_DIM, 3 * HEADS * HEAD_DIM)
        self.register_buffer("mask", torch.zeros(1, 1, 1, TOKENS) if has_mask else None)

    def forward(self, x):
        qkv = self.qkv(x).unflatten(-1, (3, HEADS, HEAD_DIM)).permute(2, 0, 3, 1, 4)
        return nn.functional.scaled_dot_product_attention(*qkv, attn_mask=self.mask).sum()


def build(batch_size, *, has_mask):
    return SelfAttention(has_mask=has_mask), (torch.zeros(batch_size, TOKENS, HEADS * HEAD_DIM),)


@pytest.fixture(scope="module")
def attention_time(tmp_path_factory):
    folder = tmp_path_factory.mktemp("attention")
    for has_mask in (False, True):
        capture(partial(build, has_mask=has_mask)).save(folder / f"{has_mask}.json")

    def time(precision, *, has_mask=False):
        plan = {
            "model": {"file": str(folder / f"{has_mask}.json")},
            "batch": {"global": 32, "micro": 32},
            "training": {"precision": precision},
            "cluster": {"device": "a100", "gpus_per_node": 1},
        }
        return kernel_class_times(build_job(resolve_plan(Plan.from_mapping(plan))))["attention"]

    return time


def test_tf32_does_not_speed_up_captured_attention(attention_time):
    assert attention_time("tf32") == pytest.approx(attention_time("fp32"), rel=0.01)
    assert attention_time("tf32") > 5 * attention_time("bf16")


def test_mask_tensor_selects_the_memory_efficient_kernel(attention_time):
    assert attention_time("bf16", has_mask=True) == pytest.approx(2 * attention_time("bf16"), 0.1)
