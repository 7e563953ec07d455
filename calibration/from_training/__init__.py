"""Fit a profile to the user's training runs (`simulate calibrate --from-run`).

Start with `entry_point.py`, which drives these steps:

* `measurement_reader.py` reads a step time, a log, a trace or a JSON file, after
  `validation_reader.py` has split a validation into its runs.
* `responses.py` finds how each plan's times depend on the parameters.
* `posterior.py` weighs the causes (`causes.py`) and faults (`faults.py`) that could explain the
  errors, and `explanations.py` groups them for the report.
* `parameter_fit.py`, `memory_fit.py` and `rl_phase_fit.py` choose the parameters.
* `profile_writer.py` writes the profile, and `next_run.py` suggests what to measure next.

`diagnosis.py` and `trace_diagnosis.py` explain one run without writing a profile.
"""
