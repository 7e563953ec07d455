"""An import never writes a plan that is invalid through its own guesses."""

import random

import pytest

from rehearsal.models import catalogue
from rehearsal.models.built_in.hf_model_ids import catalogue_shapes
from tests.simulator.interop.importing.helpers import has_warning, import_files, plan_values

MEGATRON = "torchrun $A pretrain_gpt.py --num-layers 12 --hidden-size 768 --num-attention-heads 12"
ANY_MODEL_JOBS = (
    ("job.sh", "torchrun --nproc_per_node=gpu train.py --model MODEL --lr 0.1 --epochs 90 --amp"),
    ("job.sh", "torchrun $ARGS run.py --model_name_or_path MODEL --do_train --deepspeed z3.json"),
    ("job.sh", "trl sft --model_name_or_path MODEL"),
    ("job.sh", "swift sft --model MODEL --tuner_type full"),
    ("job.yaml", "model_name_or_path: MODEL\nstage: sft\nfinetuning_type: full"),
    ("job.yaml", "base_model: MODEL\ndatasets: [images]\nfsdp_version: 2"),
    ("job.json", '{"zero_optimization": {"stage": 2}}'),
    ("job.yaml", "compute_environment: LOCAL_MACHINE\ndistributed_type: MULTI_GPU"),
)
"""Jobs that state no length, batch, precision or GPU count, and so suit every model."""
VIT = (
    "family=bert",
    "layers=2",
    "hidden=768",
    "heads=12",
    "sequence_length=197",
    "vocabulary=8",
)
GPUS = ("t4", "v100-32gb", "a100", "mi300x")
SIZES = ("cluster.nodes=3", "cluster.gpus_per_node=6", "batch.global=12", "batch.global=35")


def group_models():
    """Return the catalogue's smaller models by kind, so that rare kinds are drawn as often."""
    shapes, kinds = catalogue_shapes(), {}
    for name in catalogue.model_names():
        if name not in shapes:
            kinds.setdefault(name[:4] if name[:4] in {"dlrm", "lstm"} else "cnn", []).append(name)
        elif (shape := shapes[name]).layers <= 40:
            kind = "vision" if shape.vision else "moe" if shape.experts else shape.family
            kinds.setdefault(kind, []).append(name)
    return [*kinds.values(), ["vit"]]


@pytest.mark.parametrize("seed", range(8))
def test_job_that_states_nothing_impossible_gives_a_valid_plan(tmp_path, seed):
    rng = random.Random(seed)
    for names in group_models():
        model, (file_name, text) = rng.choice(names), rng.choice(ANY_MODEL_JOBS)
        overrides = [f"cluster.device={rng.choice(GPUS)}"] * rng.randint(0, 1)
        overrides += rng.sample(SIZES, rng.randint(0, 1))
        if model == "vit":
            overrides += [f"model.{setting}" for setting in VIT]
        elif "MODEL" not in text:
            overrides.append(f"model.name={model}")
        result = import_files(tmp_path, {file_name: text.replace("MODEL", model)}, *overrides)
        assert not result.faults, (model, text, overrides)


@pytest.mark.parametrize(
    "command",
    [
        "torchrun --nproc_per_node=8 train.py --model vgg19 --lr 1e-2 --batch-size 64 --epochs 90",
        "torchrun --nproc_per_node=8 run.py --model vgg19 --per_device_train_batch_size 64 --fp16",
    ],
)
def test_convolutional_model_gets_no_sequence_length(tmp_path, command):
    result = import_files(tmp_path, {"job.sh": command})
    assert plan_values(result.plan, ["model.name", "batch.global"]) == {
        "model.name": "vgg19",
        "batch.global": 512,
    }
    assert not has_warning(result, "sequence_length")


def test_values_that_derive_from_a_revised_guess_follow_it(tmp_path):
    config = "base_model: gpt2\ndatasets: [a]\nmicro_batch_size: 2\nfsdp_version: 2\n"
    result = import_files(tmp_path, {"job.yaml": f"{config}context_parallel_size: 3"})
    plan = result.plan
    assert (plan.cluster.gpus_per_node, plan.parallelism.data, plan.batch.global_) == (6, 2, 4)
    assert has_warning(result, "but 8 would make the plan invalid")


def test_guessed_dimensions_are_padded_for_the_layout(tmp_path):
    layout = "--tensor-model-parallel-size 3 --context-parallel-size 2 --sequence-parallel"
    plan = import_files(tmp_path, {"job.sh": f"{MEGATRON} {layout}"}).plan
    assert plan.model.sequence_length % 12 == 0


def test_error_of_the_job_is_not_hidden_by_one_of_a_guess(tmp_path):
    config = "base_model: bert-large\ndatasets: [a]\nfsdp_version: 2\ntensor_parallel_size: 3"
    faults = import_files(tmp_path, {"job.yaml": config}).faults
    assert {fault.key for fault in faults} == {"parallelism.tensor"}
