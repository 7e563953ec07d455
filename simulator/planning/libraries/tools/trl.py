"""TRL, whose scripts take the Trainer's options, and the options of its `GRPOTrainer`.

Source: huggingface/trl @f2cd5771, `trainer/grpo_config.py` and `grpo_trainer.py`; v0.18.0 to v1.0.0
for changed defaults.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import TRAINER_BACKENDS, Tool

TRL_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        "rollout.samples_per_prompt": "num_generations",
        "rollout.max_response_length": "max_completion_length",
        "rollout.tensor": "vllm_tensor_parallel_size",
        "rollout.memory_fraction": "vllm_gpu_memory_utilization",
        "prompt_limit": "max_prompt_length",
    },
)
TRL = Tool(
    name="trl",
    version="f2cd5771",
    backends=TRAINER_BACKENDS,
    option_names=TRL_OPTIONS,
    option_defaults={
        TRL_OPTIONS["rollout.samples_per_prompt"]: 8,
        TRL_OPTIONS["rollout.max_response_length"]: 512,
        TRL_OPTIONS["rollout.tensor"]: 1,
        TRL_OPTIONS["rollout.memory_fraction"]: 0.3,
    },
)
TOOLS = (TRL,)
