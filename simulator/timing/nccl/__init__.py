"""A model of how NCCL selects the algorithm and protocol of a collective.

`topology.py` describes a process group, `channel_search.py` estimates its channels, and `tuner.py`
times each candidate on them. Start with `tuner.py`; `rccl_tuner.py` is its counterpart for AMD
GPUs.
"""
