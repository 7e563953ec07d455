"""Every key and every catalogue model obeys `tests/oracles/run_law.py`."""

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.plan_support.plan_key_support import KEY_HANDLING, ExecutedKey
from rehearsal.models.catalogue import model_names
from tests.oracles.run_law import check_key, check_model, list_checked_keys

NUM_PARTS = 16
WITHOUT_EFFECT = {
    # They select a model or its size, whose operators the ranks build.
    *("model.name", "model.file", "model.image", "model.thinning"),
    # Only the default runs, or it follows from other keys.
    *("model.task", "model.capacity_factor", "model.mtp_layers", "model.quantization"),
    *("parallelism.data", "parallelism.expert_tensor", "training.projection_rank"),
    # They need what no base plan has: fixed point, many steps, a function, a file or a long queue.
    *("training.fraction", "training.history", "synchronization.arguments"),
    *("rollout.lengths_file", "rollout.in_flight_updates"),
    "synchronization.copies",  # servers make them in the background
}


@pytest.mark.parametrize("part", range(NUM_PARTS))
def test_a_key_that_changes_the_prediction_changes_the_run(part):
    for key in list_checked_keys()[part::NUM_PARTS]:
        verdicts = check_key(key)
        assert all(verdicts.values()), (key, verdicts)
        if isinstance(KEY_HANDLING.get(key), ExecutedKey) and key not in WITHOUT_EFFECT:
            assert verdicts, f"give {key} a plan and a value in run_law_plans.py"


def test_a_trait_that_changes_the_prediction_changes_the_run():
    verdicts = {name: check_model(name) for name in model_names()}
    assert not {name: each for name, each in verdicts.items() if not all(each.values())}
    assert verdicts["smollm3-3b"]["rotary_fraction"]
    assert verdicts["qwen3-8b"]["has_head_norms"]
