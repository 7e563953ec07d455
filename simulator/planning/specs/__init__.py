"""Values that follow from a plan's sections, which `ResolvedPlan` builds on first use."""
