"""The building blocks of a step: ops, the device mesh and pipeline schedules."""
