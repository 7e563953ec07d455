"""The maintainers' programs, which fit the built-in constants, check them and write the manual.

They are not in the wheel. Run one from the root of a checkout, with `python -m tools.NAME`.

* `fitting/` fits the built-in profiles, kernel rates and prediction intervals.
* `gpu_jobs/` times real training jobs on one GPU, and scores the predictions against them.
* `host_time/` measures and fits the host time of training libraries.
* `step_study.py` compares this machine's steps with predictions from its measured kernels. The
  interval of a machine's profile rests on its result.
* `studies/` compares predictions with runs on emulated networks. Tests check the stored results.
* `manual/` generates the reference pages of the API and the commands.
"""
