"""Long numbers in a launch script or log are refused only where they are used."""

import pytest

from rehearsal import PlanError
from tests.simulator.interop.importing.helpers import MEGATRON_COMMAND, import_files
from tests.simulator.interop.importing.test_log_readers import MEGATRON_START

MASK = f"0x{'f' * 18}{'0' * 54}"
DIGITS = "7" * 60


@pytest.mark.parametrize(
    "text",
    [
        f"srun --cpu-bind=mask_cpu:0xff,{MASK} {MEGATRON_COMMAND}",
        f"MASK={MASK}\ntaskset $MASK {MEGATRON_COMMAND}",
        f"export RUN={DIGITS}\necho $((RUN + 1))\n{MEGATRON_COMMAND} --wandb-exp-name $RUN",
        f"{MEGATRON_COMMAND} --save /runs/{DIGITS}  # {'9' * 5000}",
    ],
    ids=range(4),
)
def test_script_may_have_masks_and_ids(tmp_path, text):
    assert import_files(tmp_path, {"job.sh": text}).plan.batch.global_ == 256


def test_log_may_have_masks_and_ids(tmp_path):
    log = f"+ srun --cpu-bind=mask_cpu:{MASK}\nrun {DIGITS}\n{MEGATRON_START}"
    assert import_files(tmp_path, {"train.log": log}).plan.world_size == 8


def test_config_may_have_a_hash_that_starts_with_digits(tmp_path):
    config = f"base_model: gpt2\nsequence_len: 64\nrevision: {DIGITS}e4af\n"
    assert import_files(tmp_path, {"job.yml": config}).plan.model.sequence_length == 64


@pytest.mark.parametrize(
    "text",
    [
        f"M={MASK}\n{MEGATRON_COMMAND} --ffn-hidden-size={DIGITS}",
        f"#!/bin/bash\n#SBATCH --nodes={DIGITS}\nsrun {MEGATRON_COMMAND}",
    ],
    ids=["option", "Slurm"],
)
def test_script_may_not_have_such_a_size(tmp_path, text):
    with pytest.raises(PlanError, match=r":2:\d+:.* 60 digits"):
        import_files(tmp_path, {"job.sh": text})
