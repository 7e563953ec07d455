"""Start, supervise and stop the processes of a run.

Start with `local_world.py`, a pool of local ranks that `fork_server.py` forks and that run
`rank_loop.py`. `torchrun.py` runs the same tasks in a job that torchrun or srun has started.
`gpus.py` and `memory_check.py` assign and check the hardware beforehand.
"""
