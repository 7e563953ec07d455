"""Runs: workers that repeat their steps and do not wait for all others.

`simulate_run` is what `simulate` does with a plan whose scheme is relaxed. A worker is
a group of devices that agree in every step; a step of it is an ordinary prediction of
a smaller plan. Its time, and what the scheme sends, then make a run on one clock.
"""
