"""Run a plan on real torch.distributed processes, and compare the run with its prediction.

Start with `entry_points.py`, which has the public `run` and `validate`. `runner.py` then checks a
plan, builds its task, starts the ranks and collects their reports. `benchmarks.py` does the same
for collective and similarity search plans.

Before a run:

* `plan_support/` decides what can run, and which plan keys a run has to change.
* `processes/` starts the ranks. Each is forked from a server that has already imported torch,
  also in a job that torchrun, srun or mpirun has started.
* `emulated_network/` emulates a cluster network on one machine.

On each rank:

* `training/` has the synchronous training loop, and `models/` the torch modules that it trains.
* `parallelism/` shards them, over the process groups of `communication/`.
* `compression/` and `parameter_servers/` are other ways to exchange gradients.
* `async_training/` runs asynchronous and local-update schemes, and `rl/` runs GRPO.
* `timed/` sends real messages but sleeps in place of kernels.
* `collective_benchmark/` times single collectives.

After a run:

* `measuring/` records the ranks, and combines their reports into one measurement.
* `timelines/` joins their logs into the spans and messages of all workers.
* `validating/` compares the measurement with the prediction, also for each point of a sweep.
  `shrinking/` first reduces a plan to fit this machine, and `library_validation/` runs an exported
  job in its own training library.

`private_api/` holds every use of a private name of torch or transformers.
"""
