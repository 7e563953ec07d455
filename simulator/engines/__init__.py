"""Engines that schedule a timed workload, giving each op a start and an end time."""
