"""The host time that predictions charge for FSDP in captured models, against FSDP's own code."""

from itertools import product

import pytest

pytest.importorskip("torch")
pytest.importorskip("diffusers")
pytest.importorskip("transformers")

from rehearsal.calibration.capture.capturing import capture
from tests.calibration.capture.fsdp_host_models import MODELS
from tests.tools.host_time.fsdp_charge import (
    SHARDINGS,
    WRAPPINGS,
    charge_fsdp,
    read_measured_time,
)


@pytest.mark.parametrize("build", MODELS, ids=lambda build: build.__name__)
def test_the_charge_for_a_captured_model_is_within_25_percent(build, tmp_path):
    path = capture(build, precisions=["bf16"]).save(tmp_path / "model.json")
    for sharding, gather in product(SHARDINGS, WRAPPINGS):
        measured = read_measured_time(build.__name__, sharding, gather)
        assert charge_fsdp(path, sharding, gather) == pytest.approx(measured, rel=0.25)
