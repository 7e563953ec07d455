"""The building blocks of a simulated training step: ops, device mesh, pipeline schedules.

Start with `workload.py`, which defines the ops that lowering emits and engines run, and `mesh.py`
for process groups. Nothing here knows a plan, so the real backend uses the same schedules and
codecs.
"""
