"""The building blocks of a simulated training step: ops, device mesh, pipeline schedules."""
