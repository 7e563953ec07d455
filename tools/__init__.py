"""The maintainers' programs, which fit the built-in constants, check them and write the manual.

They are not in the wheel. Run one from the root of a checkout, with `python -m tools.NAME`.

* `fitting/` fits the built-in profiles, kernel rates and prediction intervals.
* `host_time/` measures and fits the host time of training libraries.
* `component_scores.py` and `single_kernels.py` report the errors on benchmarks of components.
* `step_study.py` compares this machine's steps with predictions from its measured kernels.
* `studies/` compares predictions with runs on emulated networks, and `tcp_flows/` does so for plain
  TCP flows.
* `manual/` generates the reference pages of the API and the commands.
"""
