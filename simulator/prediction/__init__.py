"""Predict a plan's step time, memory, intervals and cost, alone or in sweeps."""
