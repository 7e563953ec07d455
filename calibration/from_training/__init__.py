"""Fit a profile to the user's training runs (`simulate calibrate --from-run`).

Start with `entry_point.py`, which drives these steps:

* `measurement_reader.py` reads a step time, a log, a trace or a JSON file, after
  `validation_reader.py` has split a validation into its runs.
* `measured_times.py` pairs each measured time with its prediction.
* `profile_fit.py` fits the profile. `site_fit.py` finds the speeds of the `components.py` that the
  runs can show, `memory_fit.py` the memory constants, and what remains is a factor on each job.
* `diagnosis.py` solves each of `causes.py` alone for the measured times, and `next_run.py` suggests
  the run that tells them apart. Neither changes the profile.
* `profile_writer.py` writes the profile, and `result.py` the report.

`trace_diagnosis.py` explains one run without writing a profile.
"""
