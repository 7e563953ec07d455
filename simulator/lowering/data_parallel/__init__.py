"""Data-parallel synchronization: all-reduce, parameter servers, ZeRO and FSDP.

Each scheme emits the collectives around a rank's passes, and the end of its step. Start with
`scheme_selection.py`, which has their interface, and then `all_reduce.py`. Schemes whose workers
take steps of their own, such as local SGD, are in `prediction/workers/`.
"""
