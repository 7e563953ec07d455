"""One reader for each format of training log, shared by import, compare and calibrate.

Start with `reader.py` for the configuration that a job printed, and with `timed_jobs.py` for its
step times. `lines.py` strips the prefixes of launchers and loggers. `megatron.py`, `torchtitan.py`,
`trainer.py`, `verl.py` and `progress_bars.py` each parse one format.
"""
