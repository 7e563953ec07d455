"""Allocated peaks of the Trainer and TRL, as measured on the mock GPU.

The libraries were torch 2.16, transformers 5.27, PEFT 0.22 and TRL 1.20. Each job is the one of
`draw_job` whose peak shows a mechanism best. The adapters had no dropout, and no script called
`prepare_model_for_kbit_training`.
"""

import pytest

from rehearsal import Plan, simulate
from tests.library_jobs.random_jobs import draw_job

MIB = 2**20
MEASURED = {  # seed, MiB
    "a tied head's gradient waits for the embedding's": (0, 9747),
    "DDP's buckets of fp32 adapters": (6, 21648),
    "TRL casts QLoRA's adapters to bf16": (24, 30748),
    "attention saves its output beside the adapter's cast": (48, 54632),
    "an adapter's input in both dtypes": (72, 7401),
    "SFT tiles the logits": (96, 5990),
    "FSDP1 keeps fp32 shards and the root unit of the reference": (97, 44433),
    "quantized layers do not cast their input": (138, 10457),
}


@pytest.mark.parametrize("mechanism", MEASURED)
def test_allocated_peak_is_within_1_5_percent(mechanism):
    seed, measured = MEASURED[mechanism]
    plan = Plan.from_mapping(draw_job(seed))
    if plan.model.lora_rank:
        plan = plan.replace(lora_dropout=0.0, frozen_precision="training")
    assert simulate(plan).memory.allocated / MIB == pytest.approx(measured, rel=0.015)
