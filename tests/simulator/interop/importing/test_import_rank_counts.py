"""A job that gives only its number of ranks does not say on how many nodes it ran."""

import json

import pytest

from rehearsal import simulate
from tests.simulator.interop.importing.helpers import has_warning, import_files
from tests.simulator.interop.importing.test_log_readers import (
    DEEPSPEED,
    MEGATRON_START,
    TORCHTITAN,
    TRAINER,
)

GUESS = "cluster.gpus_per_node"
DEEPSPEED_BATCH = {
    "train_batch_size": 8,
    "train_micro_batch_size_per_gpu": 1,
    "gradient_accumulation_steps": 2,
}
JOBS = {
    "Megatron-LM": ("train.log", MEGATRON_START, 8),
    "torchtitan": ("train.log", TORCHTITAN, 4),
    "Trainer": ("train.log", TRAINER, 4),
    "Trainer on two": ("train.log", TRAINER.replace("= 8", "= 4"), 2),
    "DeepSpeed": ("train.log", DEEPSPEED, 4),
    "DeepSpeed's batch sizes": (
        "ds.json",
        json.dumps(DEEPSPEED_BATCH),
        4,
    ),
    "Ray workers": ("job.yaml", "model_name_or_path: gpt2\nray_num_workers: 4\n", 4),
}


@pytest.mark.parametrize(("name", "text", "num_gpus"), JOBS.values(), ids=JOBS)
def test_one_node_is_a_guess(tmp_path, name, text, num_gpus):
    imported = import_files(tmp_path, {name: text})
    assert (imported.plan.cluster.nodes, imported.plan.world_size) == (1, num_gpus)
    assert has_warning(imported, f"guessed {GUESS} = {num_gpus}")


@pytest.mark.parametrize("setting", [f"{GUESS}=4", "cluster.nodes=2"])
def test_one_size_from_the_user_settles_the_other(tmp_path, setting):
    imported = import_files(tmp_path, {"train.log": MEGATRON_START}, setting)
    assert (imported.plan.cluster.nodes, imported.plan.world_size) == (2, 8)
    assert not has_warning(imported, GUESS)


@pytest.mark.parametrize(
    "log",
    [TRAINER.replace("= 8", "= 2"), f"nnodes=1, num_local_procs=4, node_rank=0\n{TRAINER}"],
    ids=["one rank", "stated"],
)
def test_known_node_is_no_guess(tmp_path, log):
    assert not has_warning(import_files(tmp_path, {"train.log": log}), GUESS)


def test_alternative_to_a_guessed_node_size_keeps_the_gpus(tmp_path):
    plan = import_files(tmp_path, {"train.log": MEGATRON_START}).plan
    (guess,) = [each for each in simulate(plan).assumptions if "per_node = 8" in each.description]
    other = plan.replace(guess.alternative)
    assert (other.cluster.nodes, other.world_size) == (2, 8)
