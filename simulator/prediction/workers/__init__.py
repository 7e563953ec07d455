"""Multi-step simulation of asynchronous, local-update and heterogeneous training.

A worker is a group of devices that synchronize in every step. One step of a worker is an ordinary
prediction of a smaller plan. `simulate_workers` then runs the workers as SimPy processes, with that
step time and the messages of the synchronization scheme.

Start with `workers_prediction.py`, then `worker_simulation.py` and a scheme in `schemes/`.
"""
