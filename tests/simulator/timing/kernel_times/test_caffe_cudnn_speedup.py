"""The convolution model reproduces the speedup that cuDNN gave Caffe.

Caffe ran im2col and a GEMM per sample (`gemm`). The first cuDNN gathered the inputs inside the GEMM
(`implicit-gemm`).

Sources: BVLC/caffe, docs/performance_hardware.md: a K40 takes 26.5 s without cuDNN and 19.2 s with
it (the 36 % of Chetlur et al., arXiv:1410.0759, abstract). Catanzaro's slides on deep learning on
GPU clusters, 2014: 1.2 to 3 times for single layers.
"""

import pytest

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job

BATCH_SIZE = 256


def alexnet_plan(convolution, device):
    """Return the AlexNet plan of Caffe's published benchmark, with batch size 256."""
    training = {"precision": "fp32", "optimizer": "momentum"}
    return Plan.from_mapping(
        {
            "model": {"name": "alexnet"},
            "batch": {"global": BATCH_SIZE, "micro": BATCH_SIZE},
            "training": {**training, "convolution": convolution},
            "cluster": {"device": device},
        }
    )


def convolution_layer_times(plan):
    """Return the forward plus backward time of each convolution [s]."""
    cost_model, shard = (
        build_job(freeze_plan(plan)).cost_model,
        ShardSpec(BATCH_SIZE, dtype_bytes=4),
    )
    operators = [op for layer in plan.build_model().layers for op in layer.operators]
    return [
        sum(
            cost_model.kernel_time(kernel)
            for direction in ("forward", "backward_input", "backward_weight")
            for kernel in getattr(operator, direction)(shard)
        )
        for operator in operators
        if operator.name.startswith("conv")
    ]


@pytest.mark.parametrize("device", ["k40", "k20"])
def test_implicit_gemm_speedup_matches_cudnn_over_caffe(device):
    caffe, cudnn = (alexnet_plan(algorithm, device) for algorithm in ("gemm", "implicit-gemm"))
    step_times = [simulate(plan, engine="analytical").step_time_s for plan in (caffe, cudnn)]
    assert step_times[0] / step_times[1] == pytest.approx(26.5 / 19.2, rel=0.10)
    speedups = [
        slow / fast
        for slow, fast in zip(
            convolution_layer_times(caffe), convolution_layer_times(cudnn), strict=True
        )
    ]
    assert len(speedups) == 5
    assert all(1.2 <= round(speedup, 1) <= 3 for speedup in speedups)
