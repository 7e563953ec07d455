"""Start, supervise and stop the processes of a run.

Start with `local_world.py`, a pool of local ranks that `fork_server.py` forks and that run
`rank_loop.py`. `torchrun.py` runs the same tasks in a job that torchrun, srun or mpirun has
started. `plan_ranks.py` chooses between the two for a plan, after `gpus.py` and `memory_check.py`
have assigned and checked the hardware.
"""
