"""Run GRPO: generation, log-probability passes, updates and weight synchronization.

Start with `rank_main.py`, the loop of one rank. It calls `generation.py`, `policy.py` and
`weight_sync.py`. `runner.py` prepares the task and combines the ranks' reports.
"""
