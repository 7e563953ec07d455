"""Small training problems with real gradients.

Start with `problem_protocol.py`, the interface that each problem implements. `registry.py` lists
the problems by name.
"""
