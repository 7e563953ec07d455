"""`[collective]` plans on torch.distributed, measured as nccl-tests does.

Start with `runner.py`, which sends a task (`task.py`) to the ranks and formats the results. Each
rank checks and times the operations in `rank.py`.
"""
