"""Lower a training plan to the compute and communication ops of one step."""
