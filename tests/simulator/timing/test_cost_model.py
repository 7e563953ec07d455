"""The cost model's kernel and message times, on a machine with round numbers."""

from dataclasses import replace

import pytest

from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import ShardSpec, gemm_kernel, memory_kernel
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import (
    HostTask,
    KernelSequence,
    Message,
    OverlappedMessage,
    Repeat,
)
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.profiles.profile_schema import CONSTANT_UNITS
from rehearsal.simulator.timing.op_timing import OpTiming
from tests.samples.small_plans import make_small_plan


@pytest.fixture(scope="module")
def cost_model():
    """Return a cost model with 1 s + 1 s/B kernels and 2 s or 4 s (backward) launches.

    The device has no modelled library, so all collectives use closed forms.
    """
    job = build_job(freeze_plan(make_small_plan(tensor=2, data=2), load_profile("a100")))
    fit = replace(job.profile.links["nvlink-3"], efficiency=1.0, start=8.0, hop=1.0, transfer=16.0)
    profile = replace(
        job.profile,
        **{name: 1.0 for name in CONSTANT_UNITS if name.endswith("_efficiency")},
        kernel_time=1.0,
        host_forward=2.0,
        host_backward=4.0,
        host_message=0.5,
        host_pass=32.0,
        host_step=64.0,
        links={"nvlink-3": fit},
    )
    device = replace(job.cluster.device, memory_bandwidth=1.0, num_units=1, architecture="")
    fabric = replace(job.cluster.fabric, bandwidth=1.0)
    cluster = replace(job.cluster, device=device, fabric=fabric)
    return replace(job.cost_model, cluster=cluster, profile=profile, peak_flops=1e30)


COPY_KERNEL = memory_kernel("copy", 10.0)


def test_kernel_time_is_fixed_time_plus_memory_time(cost_model):
    assert cost_model.item_timing(COPY_KERNEL, "forward") == OpTiming(11.0, 13.0, 2.0, 11.0, 0.0)
    assert cost_model.item_timing(COPY_KERNEL, "backward").host_time == 4.0


def test_each_launch_adds_device_and_host_time(cost_model):
    three_launches = replace(COPY_KERNEL, launches=3)
    assert cost_model.item_timing(three_launches, "forward").device_time == 3 * 1.0 + 10.0
    assert cost_model.item_timing(three_launches, "forward").host_time == 3 * 2.0


def test_gemm_is_bounded_by_memory_bandwidth(cost_model):
    gemm = gemm_kernel("product", rows=4, columns=4, inner=4, batch=1, dtype_bytes=1)
    # 3 matrices of 16 one-byte elements; arithmetic is negligible.
    assert cost_model.item_timing(gemm, "forward").device_time == pytest.approx(1 + 3 * 16)


def test_gemm_is_bounded_by_peak_flops(cost_model):
    low_peak_model = replace(cost_model, peak_flops=2.0)
    gemm = gemm_kernel("product", rows=64, columns=64, inner=64, batch=1, dtype_bytes=1)
    assert low_peak_model.item_timing(gemm, "forward").device_time >= 1 + gemm.flop / 2.0


def test_collective_time_is_base_latency_plus_steps_plus_bytes(cost_model):
    # Two ranks: 2 (n - 1) = 2 steps, half of the message each.
    all_reduce = Message("sum", "all-reduce", "tensor", 10.0)
    assert cost_model.item_timing(all_reduce, "forward").device_time == 8 + 2 * 1 + 10
    all_gather = Message("gather", "all-gather", "tensor", 10.0)
    assert cost_model.item_timing(all_gather, "forward").device_time == 8 + 1 + 5
    assert cost_model.item_timing(all_gather, "forward").host_time == 0.5
    assert cost_model.item_timing(all_gather, "forward").comm_time == 8 + 1 + 5


def test_all_reduce_over_a_single_rank_takes_no_time(cost_model):
    for axis in ("pipeline", "embedding"):
        timing = cost_model.item_timing(Message("none", "all-reduce", axis, 10.0), "forward")
        assert timing == OpTiming(0.0, 0.0, 0.0, 0.0, 0.0)


def test_host_task_delays_the_following_kernels(cost_model):
    sequence = KernelSequence("pass", "forward", (HostTask("batch", "pass"), COPY_KERNEL))
    assert cost_model.sequence_timing(sequence) == OpTiming(11.0, 32 + 2 + 11, 34.0, 11.0, 0.0)
    assert cost_model.item_timing(HostTask("step", "step"), "step").host_time == 64.0


def test_repeated_kernels_have_the_same_timing_as_when_written_out(cost_model):
    message = Message("sum", "all-reduce", "data", 10.0)
    repeated = cost_model.items_timing([Repeat((COPY_KERNEL, message), 3)], "backward")
    unrolled = cost_model.items_timing([COPY_KERNEL, message] * 3, "backward")
    assert repeated == unrolled


def test_recomputed_forward_has_the_forward_launch_time(cost_model):
    recomputed = Repeat((COPY_KERNEL,), 1, "forward")
    assert cost_model.item_timing(recomputed, "backward").host_time == 2.0
    assert cost_model.item_timing(Repeat((COPY_KERNEL,), 1), "backward").host_time == 4.0


def test_launch_blocking_adds_every_device_time_to_the_host_time(cost_model):
    blocking_model = replace(cost_model, profile=replace(cost_model.profile, is_blocking=True))
    # Two kernels of 11 s with 2 s launches, then a message with a 0.5 s launch.
    gather = Message("gather", "all-gather", "tensor", 10.0)
    timing = blocking_model.items_timing([COPY_KERNEL, COPY_KERNEL, gather], "forward")
    assert timing.host_time == 2 * (2 + 11) + 0.5 + (8 + 1 + 5)
    assert timing.end_if_idle == timing.host_time
    assert (
        timing.device_time
        == cost_model.items_timing([COPY_KERNEL, COPY_KERNEL, gather], "forward").device_time
    )


def test_launch_blocking_runs_an_overlapped_message_before_its_kernels(cost_model):
    blocking_model = replace(cost_model, profile=replace(cost_model.profile, is_blocking=True))
    gather = Message("gather", "all-gather", "tensor", 10.0)
    timing = blocking_model.item_timing(OverlappedMessage(gather, (COPY_KERNEL,)), "forward")
    assert timing == blocking_model.items_timing([gather, COPY_KERNEL], "forward")


def test_launch_blocking_does_not_change_the_timing_of_pipeline_sends(cost_model):
    blocking_model = replace(cost_model, profile=replace(cost_model.profile, is_blocking=True))
    send = Message("send", "send", "pipeline", 10.0)
    assert blocking_model.item_timing(send, "message") == cost_model.item_timing(send, "message")


def test_head_dim_not_divisible_by_8_runs_without_tensor_cores(cost_model):
    peaks = {"fp32": 3.0}
    device = replace(cost_model.cluster.device, peak=peaks)
    low_peak_model = replace(
        cost_model, cluster=replace(cost_model.cluster, device=device), peak_flops=48.0
    )

    def gemm_time(head_dim, batch):
        gemm = gemm_kernel(
            "scores", rows=256, columns=256, inner=head_dim, batch=batch, dtype_bytes=0
        )
        return low_peak_model.item_timing(gemm, "forward").device_time - 1

    assert gemm_time(112, 2) == 2 * 256 * 256 * 112 * 2 / 48.0
    assert gemm_time(108, 2) == 2 * 256 * 256 * 108 * 2 / 3.0
    assert gemm_time(108, 1) == 2 * 256 * 256 * 108 / 48.0


def test_host_launch_time_of_a_small_bert_layer_matches_the_measured_time():
    """BertLayer with two samples of 128 tokens: 0.43 ms forward, 0.92 ms backward.

    Source: mli/transformers-benchmarks @04df81d, micro_bench.ipynb: 15.182 TFLOP/s forward and
    14.643 with backward, on an RTX 3090 Ti.
    """
    model = create_model("bert-large", {"sequence_length": 128, "kernels": "eager"})
    shard = ShardSpec(samples=2)
    block = model.layers[1].operators
    forward = [kernel for op in block for kernel in op.forward(shard)]
    backward = [
        kernel for op in block for kernel in (*op.backward_input(shard), *op.backward_weight(shard))
    ]
    cost_model = build_job(freeze_plan(make_small_plan(device="rtx-3090"))).cost_model
    accumulation_time = 16 * cost_model.profile.host_backward  # gradient accumulation

    assert cost_model.items_timing(forward, "forward").host_time == pytest.approx(0.43e-3, rel=0.05)
    backward_host_time = cost_model.items_timing(backward, "backward").host_time + accumulation_time
    assert backward_host_time == pytest.approx(0.92e-3, rel=0.05)
