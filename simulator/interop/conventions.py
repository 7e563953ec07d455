"""What import and export agree on besides option names, which the library records hold."""

from __future__ import annotations

from collections.abc import Mapping

from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS

NCCL_DISABLE_VARIABLES: Mapping[str, tuple[str, str]] = {
    "cluster.peer_to_peer": ("NCCL_P2P_DISABLE", "1"),
    "cluster.switch_sums": ("NCCL_NVLS_ENABLE", "0"),
}
"""The environment variable and value that correspond to setting a key to false."""

DEEPSPEED_COMMENT_KEY = "_comment"
"""JSON has no comments, and DeepSpeed ignores unknown top-level keys."""

MEGATRON_CORE_FIELDS: Mapping[str, str] = {
    "virtual_pipeline_model_parallel_size": MEGATRON_OPTIONS["parallelism.virtual_stages"],
    "num_layers_in_first_pipeline_stage": "decoder-first-pipeline-num-layers",
    "num_layers_in_last_pipeline_stage": "decoder-last-pipeline-num-layers",
    "bucket_size": MEGATRON_OPTIONS["synchronization.bucket"],
    "gradient_accumulation_fusion=false": MEGATRON_OPTIONS["training.fused_accumulation"],
    "overlap_p2p_comm=false": MEGATRON_OPTIONS["parallelism.overlap_sends"],
}
"""Megatron-LM's option for each Megatron-Core field, or value of one, that it names otherwise."""

ASSUMED_KEYS_HEADER = "The prediction also assumes these settings, which this file does not apply:"
"""In an exported file, the comment above the plan keys that no option states."""
