"""Fit link constants to nccl-tests logs.

Start with `links.py`. It reads the logs with `log_parser.py`, and infers their cluster with
`cluster_inference.py`. `protocol_fitting.py` then fits NCCL's protocols, and `site_fabric.py` the
bus bandwidth by node count.
"""
