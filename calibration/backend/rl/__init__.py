"""Run GRPO: generation, log-probability passes, updates and weight synchronization."""
