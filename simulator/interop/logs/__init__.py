"""One reader for each format of training log, shared by import, compare and calibrate.

Start with `reader.py` for the configuration that a job printed, and with `timed_jobs.py` for its
step times. `lines.py` strips the prefixes of launchers and loggers. `progress_bars.py` finds the
training loop's bar among the lines that `bar_lines.py` parses. Most other files have the name of
the tool whose format they parse.
"""
