"""What cuDNN brought to Caffe follows from how convolutions are computed.

Caffe copied what a filter reads into a matrix, sample by sample, and multiplied that
(`gemm`). cuDNN's first version gathered it within the product (`implicit-gemm`).

Sources: BVLC/caffe, docs/performance_hardware.md: a K40 takes 26.5 s without it for
what takes 19.2 s with it (the 36 % of Chetlur et al., arXiv:1410.0759, abstract);
Catanzaro's slides on deep learning on GPU clusters, 2014: single layers 1.2 to 3 times.
"""

import pytest

from rehearsal.models.work import Share
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import prepare

SAMPLES = 256


def alexnet(convolution, device):
    """The network and the batch of Caffe's table."""
    training = {"precision": "fp32", "optimizer": "momentum"}
    return Plan.from_mapping(
        {
            "model": {"name": "alexnet"},
            "batch": {"global": SAMPLES, "micro": SAMPLES},
            "training": {**training, "convolution": convolution},
            "cluster": {"device": device},
        }
    )


def layer_times(plan):
    """Times of each convolution with its gradients [s]."""
    pricer, share = prepare(plan).pricer, Share(SAMPLES, element=4)
    operators = [op for layer in plan.build_model().layers for op in layer.operators]
    return [
        sum(
            pricer.kernel_time(work)
            for direction in ("forward", "backward_input", "backward_weight")
            for work in getattr(operator, direction)(share)
        )
        for operator in operators
        if operator.name.startswith("conv")
    ]


@pytest.mark.parametrize("device", ["k40", "k20"])
def test_gathering_within_the_product_is_what_cudnn_brought_to_caffe(device):
    caffe, cudnn = (alexnet(how, device) for how in ("gemm", "implicit-gemm"))
    steps = [simulate(plan, engine="analytical").step_time_s for plan in (caffe, cudnn)]
    assert steps[0] / steps[1] == pytest.approx(26.5 / 19.2, rel=0.10)
    gains = [slow / fast for slow, fast in zip(layer_times(caffe), layer_times(cudnn), strict=True)]
    assert len(gains) == 5
    assert all(1.2 <= round(gain, 1) <= 3 for gain in gains)
