"""NeMo-RL. Its jobs inherit every value from an example config, so it has no option defaults.

Source: NVIDIA-NeMo/RL @7ea279ab, `examples/configs/grpo_math_1B.yaml`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, Tool

DTENSOR, MEGATRON, GENERATION = (
    f"policy.{name}." for name in ("dtensor_cfg", "megatron_cfg", "generation")
)

NEMO_RL_OPTIONS = OptionNames(
    "{name}={value}",
    {
        "batch.global": "policy.train_global_batch_size",
        "batch.micro": "policy.train_micro_batch_size",
        "cluster.devices_per_node": "cluster.gpus_per_node",
        "cluster.nodes": "cluster.num_nodes",
        "model.name": "policy.model_name",
        "parallelism.recompute": f"{DTENSOR}activation_checkpointing",
        "parallelism.sequence": f"{DTENSOR}sequence_parallel",
        "rollout.cuda_graph=false": f"{GENERATION}vllm_cfg.enforce_eager",
        "rollout.max_response_length": f"{GENERATION}max_new_tokens",
        "rollout.max_sequences": f"{GENERATION}vllm_kwargs.max_num_seqs",
        "rollout.memory_fraction": f"{GENERATION}vllm_cfg.gpu_memory_utilization",
        "rollout.tensor": f"{GENERATION}vllm_cfg.tensor_parallel_size",
        "training.offload_parameters": f"{DTENSOR}cpu_offload",
        "training.precision": "policy.precision",
        "sample_limit": "policy.max_total_sequence_length",
        "prompt_limit": "data.max_input_seq_length",
    },
)
NEMO_RL = Tool(
    name="nemo-rl",
    version="7ea279ab",
    backends={"hf-fsdp": Backend(), "nemo": Backend()},
    option_names=NEMO_RL_OPTIONS,
)
TOOLS = (NEMO_RL,)
