"""Small training problems with real gradients.

Start with `problem_protocol`, the interface that each problem implements. `registry` lists the
problems by name.
"""
