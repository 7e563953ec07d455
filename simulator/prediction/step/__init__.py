"""One training step: stage balance, schedule, priced ops and steady state."""
