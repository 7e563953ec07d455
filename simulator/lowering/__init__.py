"""Lower a plan to a workload: schedules, collectives and gradient synchronization."""
