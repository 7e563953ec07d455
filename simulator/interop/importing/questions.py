"""What an import asks if a job's setting can change the memory verdict, and no plan expresses it.

A verdict on another job is no verdict, so the import fails until the user states the nearest value
of one plan key. What a job's files leave open is guessed instead.
"""

from __future__ import annotations

from typing import NamedTuple


class Question(NamedTuple):
    """A plan key that the user must state in place of a job's setting.

    Fields:
        problem: What the plan cannot express.
        choices: The values to consider, as the end of "add --set KEY=…".
        is_moot_if_set: Whether the setting matters only while the plan lacks the key.
    """

    key: str
    problem: str
    choices: str
    is_moot_if_set: bool = False


ASK_OPTIMIZER = Question(
    "training.optimizer",
    "this optimizer's state is not modelled",
    "with the nearest one, such as adam, adam-8bit or adafactor",
)
ASK_TRAINED_WEIGHTS = Question(
    "model.lora_rank",
    "a plan trains either all weights or LoRA adapters",
    "with a rank that trains about as many weights, or empty to train all",
    is_moot_if_set=True,
)
ASK_WEIGHT_FORMAT = Question(
    "model.quantization",
    "this format of the weights is not modelled",
    "with the nearest of int4, nf4, int8 and none",
)
ASK_MODEL = Question(
    "model.name",
    "the job's model may differ from what the other options describe",
    "with a built-in model or a repository id, or set model.file or model.family",
)
ASK_LIBRARY = Question(
    "training.library",
    "this backend is not modelled",
    "with the nearest one of `simulate list libraries`, and state its layout too",
)
ASK_CHECKPOINTING = Question(
    "parallelism.recompute",
    "this kind of activation checkpointing is not modelled",
    "with full for the fewest saved activations, or none for all of them",
)
ASK_OFFLOADED_ACTIVATIONS = Question(
    "training.offload_activations",
    "a plan offloads the activations of all layers or of none",
    "with true or false",
)
ASK_MICRO_BATCH = Question(
    "batch.micro",
    "the job chooses the size of its micro-batches while it runs",
    "with the most samples of full length that one holds",
)
ASK_TILED_MLP = Question(
    "model.kernels",
    "a tiled MLP is not modelled, and needs less memory than any plan",
    "with the kernels of the other layers, such as liger, for an upper bound",
)
ASK_TEACHER = Question(
    "training.reference_model",
    "the teacher of on-policy distillation is not imported",
    "with its name if it shares the trainer's GPUs, or false",
)
ASK_STAGES = Question(
    "parallelism.stages",
    "these pipeline stages do not match the model's layers",
    "with the layers of each stage, or empty to split them evenly",
)
ASK_SHARD_GROUP = Question(
    "parallelism.shard",
    "this shard group does not match the number of GPUs",
    "with the GPUs of one group, or empty for all",
)
