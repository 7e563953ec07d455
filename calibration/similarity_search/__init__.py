"""Run real similarity searches with Faiss, on one thread of this machine.

Start with `faiss_runner.py`, which builds an index of random vectors and times its queries.
`report.py` formats the measurement.
"""
