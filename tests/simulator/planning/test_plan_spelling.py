"""Alternative spellings of plan values are accepted if they are unambiguous."""

import pytest

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan

CANONICAL_CONFIG = {
    "model": {"name": "resnet50"},
    "batch": {"global": 1024, "micro": 64},
    "training": {"precision": "fp32", "optimizer": "adam"},
    "cluster": {
        "device": "a100-sxm4-80gb",
        "nodes": 4,
        "network": {"link": "infiniband-hdr", "bandwidth": "100 Gbit/s"},
    },
}


@pytest.mark.parametrize(
    ("key", "spelling"),
    [
        ("model.name", "ResNet-50"),
        ("batch.global", 1024.0),
        ("batch.global", "1,024"),
        ("batch.micro", "64"),
        ("training.precision", "FP32"),
        ("training.precision", "float32"),
        ("training.optimizer", "AdamW"),
        ("cluster.device", "A100 SXM4 80GB"),
        ("cluster.network.link", "InfiniBand HDR"),
        ("cluster.network.bandwidth", "100 Gbits/s"),
    ],
)
def test_alternative_spelling_of_a_value_gives_the_same_plan(key, spelling):
    plan, canonical = (
        Plan.from_mapping(CANONICAL_CONFIG, {key: spelling}),
        Plan.from_mapping(CANONICAL_CONFIG),
    )
    assert plan.build_cluster() == canonical.build_cluster()
    assert (plan.model, plan.batch, plan.training) == (
        canonical.model,
        canonical.batch,
        canonical.training,
    )


@pytest.mark.parametrize(
    ("key", "spelling"),
    [
        ("batch.global", "1,02"),
        ("batch.global", 1024.5),
        ("synchronization.scheme", "DDP"),
        ("cluster.device", "A-1000"),
    ],
)
def test_unrecognized_value_raises_an_error_that_names_its_key(key, spelling):
    with pytest.raises(PlanError, match=f"override {key}="):
        Plan.from_mapping(CANONICAL_CONFIG, {key: spelling})
