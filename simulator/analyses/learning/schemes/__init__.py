"""The parameter update rules of each synchronization scheme.

Start with `algorithm_protocol.py`: a rule handles the events of a simulated run one by one.
`registry.py` maps each scheme to its rule. `function.py` runs a scheme that the user wrote.
"""
