"""Calibration profiles: what a device and its links achieve, and the measurements behind that.

Start with `profile.py`, which has the constants. `profile_file.py` loads them from `built_in/` or
from a user's file, whose keys `profile_schema.py` declares. `kernel_rates/` has the rates from
microbenchmarks, and `slowdowns/` the fitted losses to the software and the site. A fitted profile
also stores the user's measurements, in the table of `calibration_record.py`.

A profile can define a device too, so `device_file.py` loads any device that a plan names.
"""
