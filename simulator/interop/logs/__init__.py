"""One reader for each format of training log, shared by import, compare and calibrate.

Start with `reader` for the configuration that a job printed, and with `timed_jobs` for its step
times. `lines` strips the prefixes of launchers and loggers. `megatron`, `torchtitan`, `trainer`,
`verl` and `progress_bars` each parse one format.
"""
