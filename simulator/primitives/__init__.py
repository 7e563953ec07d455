"""What a training step is made of: ops, the device mesh and pipeline schedules."""
