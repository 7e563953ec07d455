"""The operators and routing statistics of mixture-of-experts (MoE) layers.

Start with `moe.py`, which has the token exchange and the grouped GEMMs. `moe_permutation.py` gives
each library's traffic for permuting tokens, and `moe_routing.py` the load imbalance.
"""
