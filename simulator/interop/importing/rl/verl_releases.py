"""Narrow down the release of a verl job by the options that only some releases have.

Source: `trainer/config/` of the releases from 0.1 to 0.9.1.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fnmatch import filter as filter_names

from rehearsal.simulator.interop.importing.versions import Releases, Version

_ADDED_IN: Mapping[Version, str] = {
    (0, 2): "*.ppo_micro_batch_size_per_gpu *.use_dynamic_bsz *.rollout.n *.use_kl_loss",
    (0, 3): "data.filter_overlong_prompts *.val_kwargs.* custom_reward_function.*",
    (0, 4): "algorithm.use_kl_in_reward *.lora_rank *.use_fused_kernels *.offload_policy",
    (0, 5): "*.policy_loss.* *.calculate_log_probs *.entropy_checkpointing *.use_mbridge",
    (0, 6): "critic.enable ray_kwargs.* *.rollout.expert_parallel_size global_profiler.*",
    (0, 7): "*.tiled_mlp.* *.model.lora.* *.rollout.quantization *.router_replay.* model_engine",
    (0, 7, 1): "reward.reward_m* *.rollout.checkpoint_engine.* *.rollout.nnodes",
    (0, 8): "critic.fsdp.* distillation.* *.rollout.disaggregation.*",
    (0, 9): "trainer.use_v1 trainer.v1.* *.pad_to_length *.pad_bshd_to_minibatch_max",
    (0, 9, 1): "*.use_no_sync_for_gradient_accumulation *.hybrid_rollout.*",
}
_REMOVED_IN: Mapping[Version, str] = {
    (0, 3): "*.fsdp_config.grad_offload trainer.remove_previous_ckpt_in_save",
    (0, 4): "trainer.val_generations_to_log_to_wandb",
    (0, 5): "*.checkpoint.contents *.rollout.chat_scheduler",
    (0, 6): "ray_init.*",
    (0, 7, 1): "*.rollout.update_weights_bucket_megabytes reward_model.micro_batch_size*",
    (0, 8): "critic.model.fsdp_config.* trainer.use_legacy_worker_impl",
}
"""Space-separated glob patterns of option names, by release."""
_RARELY_SET = {"algorithm.kl_ctrl.type", "trainer.default_hdfs_dir", "data.return_raw_input_ids"}
"""Every release has these options, so a config with all of them is taken to be complete."""


def narrow_releases(releases: Releases, names: Collection[str]) -> Releases:
    """Return those of `releases` that have options of these names."""

    def has_any(patterns: str) -> bool:
        return any(filter_names(names, pattern) for pattern in patterns.split())

    for version, patterns in reversed(list(_ADDED_IN.items())):
        if has_any(patterns):
            releases = releases.narrow(Releases(first=version))
        elif _RARELY_SET.issubset(names):
            releases = releases.narrow(Releases(end=version))
    for version, patterns in _REMOVED_IN.items():
        if has_any(patterns):
            releases = releases.narrow(Releases(end=version))
    return releases
