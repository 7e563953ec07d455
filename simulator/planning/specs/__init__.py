"""Values that follow from a plan's sections, which `ResolvedPlan` builds on first use.

Each module builds one frozen record, so that lowering, timing and memory read the same facts.
Start with `shard_spec.py`, which every operator receives, and `sharding.py` for ZeRO and FSDP.
"""
