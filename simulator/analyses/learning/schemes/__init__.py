"""The parameter update rules of each synchronization scheme.

Start with `algorithm_protocol`: a rule handles the events of a simulated run one by one. `registry`
maps each scheme to its rule. `function` runs a scheme that the user wrote.
"""
