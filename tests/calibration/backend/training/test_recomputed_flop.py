"""The FLOPs that torch recomputes equal the prediction exactly."""

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend.models import build_module  # noqa: E402
from rehearsal.calibration.backend.training.local_model import apply_activation_checkpointing  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.models.test_model_modules import count_step_flops  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MOE, make_plan  # noqa: E402

SHARED_EXPERT = {"model__shared_experts": 1}
FLASH = {"model__attention": "flash"}
CASES = {
    "gpt": (GPT, "full", {"model__dropout": False}),
    "gpt with dropout": (GPT, "full", {}),
    "gpt, selective": (GPT, "selective", {}),
    "gpt, selective, flash attention": (GPT, "selective", FLASH),
    "llama": (LLAMA, "full", {}),
    "llama, flash attention": (LLAMA, "full", FLASH),
    "MoE": (MOE, "full", {}),
    "MoE with a shared expert": (MOE, "full", SHARED_EXPERT),
}


@pytest.mark.parametrize("early_stop", [None, False])
@pytest.mark.parametrize("case", CASES)
def test_recomputed_flops_match_the_flop_counter(case, early_stop):
    """Both torch and the simulator stop recomputation early by default."""
    plan_toml, recompute, overrides = CASES[case]
    plan = make_plan(plan_toml, parallelism__recompute=recompute, **overrides)
    plan = plan.replace({"cluster.gpus_per_node": 1})
    if early_stop is not None:
        plan = plan.replace({"parallelism.recompute_stops": early_stop})
    job = build_job(freeze_plan(plan))
    network = build_module(job.model)
    for layer in network.layers:
        apply_activation_checkpointing(layer, freeze_plan(plan))
    forward_flop, backward_flop, _ = count_step_flops(job.model, network, plan.batch.global_)
    assert hardware_flop(job) == forward_flop + backward_flop
